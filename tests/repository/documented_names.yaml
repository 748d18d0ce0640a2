# The names that raylm 0.9.0 documents, from freeze_names.py. See test_documented_names.py.
setting:
  TrainConfig: "model model.path model.revision model.trust_remote_code model.rope model.rope.type=linear
    model.rope.type=ntk model.rope.type=dynamic model.rope.type=yarn model.rope.type=llama3 model.rope.factor
    model.rope.original_max_position_embeddings model.rope.beta_fast model.rope.beta_slow model.rope.low_freq_factor
    model.rope.high_freq_factor model.image_processor model.attention=auto model.attention=segments model.attention=sdpa
    model.attention=eager model.attention=flex_attention model.attention=varlen model.attention=flash_attention_2
    model.attention=flash_attention_3 model.attention=flash_attention_4 data data.columns data.train data.train.path
    data.train.format data.train.columns data.train.weight data.train.config data.train.split data.train.revision
    data.train.sheet data.train.image_folder data.eval data.eval.path data.eval.format data.eval.columns
    data.eval.weight data.eval.config data.eval.split data.eval.revision data.eval.sheet data.eval.image_folder
    data.eval.name data.eval_ratio=auto data.train_ratio data.split_seed data.template data.chat_template_kwargs
    data.system data.date data.loss_on=assistant data.loss_on=last_assistant data.loss_on=all data.max_seq_len=auto
    data.chunk_len data.truncation=split data.truncation=drop data.truncation=keep_start data.truncation=keep_end
    data.shuffle data.role_map data.allow_special_tokens data.allow_image_paths data.max_rows data.sample
    data.on_bad_row=auto data.on_bad_row=error data.on_bad_row=quarantine data.max_bad_ratio data.window_bytes
    data.piece_bytes data.cache run run.output run.storage_path run.seed run.overwrite training training.method=full
    training.method=lora training.method=qlora training.method=lisa training.method=trainable_tokens
    training.strategy=auto training.strategy=single training.strategy=ddp training.strategy=fsdp
    training.strategy=deepspeed training.num_epochs=auto training.max_steps training.global_batch_size=auto
    training.micro_batch_tokens=auto training.sequence_parallel_size training.precision=auto training.precision=bf16
    training.precision=fp16 training.precision=fp32 training.gradient_checkpointing=auto
    training.gradient_checkpointing=offload training.freeze training.vision_tower training.ema_decay
    training.fast_layers training.compile training.check_gradients=auto training.profile_steps training.resume
    training.eval_interval_steps training.evals_per_epoch=auto training.eval_interval_minutes
    training.eval_on_start=auto training.early_stopping_patience training.max_time_s training.callbacks optimizer
    optimizer.name optimizer.learning_rate=auto optimizer.weight_decay optimizer.decay_embeddings
    optimizer.max_grad_norm optimizer.learning_rates optimizer.options schedule schedule.name=auto
    schedule.name=constant schedule.name=linear schedule.name=cosine schedule.name=polynomial schedule.name=wsd
    schedule.name=inverse_sqrt schedule.warmup_steps schedule.warmup_ratio=auto schedule.warmup_type=linear
    schedule.warmup_type=log schedule.min_ratio schedule.power schedule.decay_ratio objective objective.name=sft
    objective.name=dpo objective.name=ipo objective.name=simpo objective.name=orpo objective.name=kto
    objective.name=reward objective.name=grpo objective.name=dr_grpo objective.name=rloo objective.name=dapo
    objective.name=gspo objective.name=cispo objective.name=raft objective.name=online_dpo objective.name=distill
    objective.name=online_distill objective.function objective.teacher objective.teacher_revision
    objective.teacher_trust_remote_code objective.divergence=forward objective.divergence=reverse objective.beta
    objective.margin objective.label_smoothing objective.robust objective.length_normalized objective.nll_weight
    objective.center_rewards_coefficient objective.desirable_weight objective.undesirable_weight
    objective.advantages=standardized objective.advantages=centered objective.advantages=leave_one_out
    objective.advantages=best objective.average=sequences objective.average=tokens objective.average=constant
    objective.importance_sampling_level=token objective.importance_sampling_level=sequence
    objective.importance_sampling_level=none objective.clip_low objective.clip_high objective.keep_clipped
    objective.kl_weight objective.mask_truncated_completions objective.overlong_tokens objective.dynamic_sampling
    rollout rollout.accelerator_type rollout.label_selector rollout.resources rollout.rewards
    rollout.rewards.accelerator_type rollout.rewards.label_selector rollout.rewards.resources rollout.rewards.path
    rollout.rewards.label rollout.rewards.weight rollout.rewards.num_gpus rollout.rewards.revision
    rollout.rewards.trust_remote_code rollout.num_generations rollout.max_tokens=auto rollout.temperature
    rollout.environment rollout.agent rollout.max_turns rollout.tool_timeout_s rollout.timeout_s
    rollout.max_conversations rollout.steps_per_generation rollout.max_staleness rollout.num_engines=auto rollout.engine
    rollout.reward_timeout_s rollout.max_unscored_ratio loss loss.label_smoothing loss.neftune_alpha
    loss.router_aux_loss_coef lora lora.adapter lora.rank lora.alpha lora.dropout lora.target_modules=all-linear
    lora.expert_rank=auto lora.expert_alpha lora.use_rslora lora.use_dora lora.rank_pattern lora.alpha_pattern
    lora.modules_to_save lora.trainable_tokens lora.trainable_token_indices lisa lisa.num_active_layers
    lisa.interval_steps fsdp fsdp.reshard_after_forward fsdp.shard_size fsdp.cpu_offload fsdp.reduce_in_fp32 deepspeed
    deepspeed.stage deepspeed.offload_optimizer deepspeed.offload_param deepspeed.config checkpoint
    checkpoint.interval_steps checkpoint.saves_per_epoch checkpoint.interval_minutes checkpoint.keep_last
    checkpoint.keep_best checkpoint.metric checkpoint.mode=min checkpoint.mode=max checkpoint.asynchronous export
    export.enabled export.which=auto export.which=last export.which=best export.dtype=auto export.dtype=bf16
    export.dtype=fp16 export.dtype=fp32 evaluation evaluation.tasks evaluation.task_data evaluation.max_rows metrics
    metrics.report_to=tensorboard metrics.report_to=wandb metrics.report_to=mlflow metrics.log_interval_steps
    metrics.project metrics.run_name metrics.group metrics.tags metrics.wandb metrics.wandb.mode=online
    metrics.wandb.mode=offline metrics.wandb.entity metrics.mlflow metrics.mlflow.tracking_uri cluster
    cluster.accelerator_type cluster.label_selector cluster.resources_per_worker cluster.placement_strategy=PACK
    cluster.placement_strategy=SPREAD cluster.placement_strategy=STRICT_PACK cluster.placement_strategy=STRICT_SPREAD
    cluster.address cluster.num_workers=auto cluster.on_shortage=error cluster.on_shortage=warn
    cluster.resize_interval_s cluster.cpus_per_worker cluster.use_gpu=auto cluster.start_timeout_s cluster.max_failures
    cluster.stuck_timeout_s"
  SweepConfig: "base set output space space.x.choice space.x.uniform space.x.loguniform space.x.integers
    space.x.log_integers space.x.suggested space.x.multiple_of space.x.points space.x.when metric mode=min mode=max
    search search.name=auto search.name=walk search.name=grid search.name=random search.name=optuna search.max_rates
    search.startup_trials scheduler scheduler.name=none scheduler.name=asha scheduler.grace_percent
    scheduler.reduction_factor budget budget.trials budget.time_s budget.tokens resources resources.accelerator_type
    resources.label_selector resources.resources_per_worker resources.placement_strategy=PACK
    resources.placement_strategy=SPREAD resources.placement_strategy=STRICT_PACK
    resources.placement_strategy=STRICT_SPREAD resources.num_workers resources.cpus_per_worker resources.gpus_per_worker
    max_concurrent_trials=auto keep=best keep=all export_best"
  ChatConfig: "accelerator_type label_selector resources model adapter revision trust_remote_code system template
    chat_template_kwargs backend=auto backend=transformers backend=vllm dtype=auto dtype=bfloat16 dtype=float16
    dtype=float32 load_in_4bit=auto max_model_len rope rope.type=linear rope.type=ntk rope.type=dynamic rope.type=yarn
    rope.type=llama3 rope.factor rope.original_max_position_embeddings rope.beta_fast rope.beta_slow
    rope.low_freq_factor rope.high_freq_factor image_processor speculation speculation.method speculation.model
    speculation.num_speculative_tokens speculation.prompt_lookup_min speculation.prompt_lookup_max
    speculation.off_above=auto kv_cache_gib engine num_replicas num_cpus use_gpu=auto cluster_address api_key_env
    concurrency request_options max_tokens temperature top_p top_k min_p repetition_penalty presence_penalty
    frequency_penalty seed stop"
  ServeConfig: "accelerator_type label_selector resources model name aliases max_model_len rope rope.type=linear
    rope.type=ntk rope.type=dynamic rope.type=yarn rope.type=llama3 rope.factor rope.original_max_position_embeddings
    rope.beta_fast rope.beta_slow rope.low_freq_factor rope.high_freq_factor template dtype=auto dtype=bfloat16
    dtype=float16 dtype=float32 kv_cache_gib num_replicas target_ongoing_requests downscale_delay_s
    graceful_shutdown_timeout_s num_cpus num_gpus=auto placement_group_strategy=PACK placement_group_strategy=SPREAD
    placement_group_strategy=STRICT_PACK placement_group_strategy=STRICT_SPREAD tool_call_parser speculation
    speculation.method speculation.model speculation.num_speculative_tokens speculation.prompt_lookup_min
    speculation.prompt_lookup_max speculation.off_above=auto adapter adapters max_loras max_lora_rank share_prefix_cache
    engine models models.accelerator_type models.label_selector models.resources models.model models.name models.aliases
    models.max_model_len models.rope models.rope.type=linear models.rope.type=ntk models.rope.type=dynamic
    models.rope.type=yarn models.rope.type=llama3 models.rope.factor models.rope.original_max_position_embeddings
    models.rope.beta_fast models.rope.beta_slow models.rope.low_freq_factor models.rope.high_freq_factor models.template
    models.dtype=auto models.dtype=bfloat16 models.dtype=float16 models.dtype=float32 models.kv_cache_gib
    models.num_replicas models.target_ongoing_requests models.downscale_delay_s models.graceful_shutdown_timeout_s
    models.num_cpus models.num_gpus=auto models.placement_group_strategy=PACK models.placement_group_strategy=SPREAD
    models.placement_group_strategy=STRICT_PACK models.placement_group_strategy=STRICT_SPREAD models.tool_call_parser
    models.speculation models.speculation.method models.speculation.model models.speculation.num_speculative_tokens
    models.speculation.prompt_lookup_min models.speculation.prompt_lookup_max models.speculation.off_above=auto
    models.adapter models.adapters models.max_loras models.max_lora_rank models.share_prefix_cache models.engine
    gateway=auto gateway=always api_key_file=none allowed_hosts limits limits.max_concurrent limits.max_queue
    limits.request_timeout_s limits.max_request_mib limits.requests_per_minute limits.tokens_per_minute access_log
    log_prompts app_name route_prefix host port proxy=auto proxy=haproxy proxy=python chat_affinity tls_cert_file
    tls_key_file cluster_address start_timeout_s drop_names drop_settings"
  UiConfig: "folder read_only models max_upload_mib token_file allowed_hosts allowed_origins host port tls_cert_file
    tls_key_file cluster_address use_gpu=auto"
  GenerateConfig: "accelerator_type label_selector resources model adapter revision trust_remote_code system template
    chat_template_kwargs backend=auto backend=transformers backend=vllm dtype=auto dtype=bfloat16 dtype=float16
    dtype=float32 load_in_4bit=auto max_model_len rope rope.type=linear rope.type=ntk rope.type=dynamic rope.type=yarn
    rope.type=llama3 rope.factor rope.original_max_position_embeddings rope.beta_fast rope.beta_slow
    rope.low_freq_factor rope.high_freq_factor image_processor speculation speculation.method speculation.model
    speculation.num_speculative_tokens speculation.prompt_lookup_min speculation.prompt_lookup_max
    speculation.off_above=auto kv_cache_gib engine num_replicas num_cpus use_gpu=auto cluster_address api_key_env
    concurrency request_options max_tokens temperature top_p top_k min_p repetition_penalty presence_penalty
    frequency_penalty seed stop prompts columns data data.path data.format data.columns data.weight data.config
    data.split data.revision data.sheet data.image_folder output role_map turns=last turns=all max_rows on_error=keep
    on_error=stop overwrite resume n logprobs token_ids structured_outputs batch_size"
  ScoreConfig: "accelerator_type label_selector resources model revision columns label data data.path data.format
    data.columns data.weight data.config data.split data.revision data.sheet data.image_folder output template
    chat_template_kwargs role_map max_seq_len precision=auto precision=bf16 precision=fp32 trust_remote_code max_rows
    overwrite batch_size num_replicas num_cpus use_gpu=auto cluster_address"
  EvaluateConfig: "accelerator_type label_selector resources model adapter revision trust_remote_code system template
    chat_template_kwargs backend=auto backend=transformers backend=vllm dtype=auto dtype=bfloat16 dtype=float16
    dtype=float32 load_in_4bit=auto max_model_len rope rope.type=linear rope.type=ntk rope.type=dynamic rope.type=yarn
    rope.type=llama3 rope.factor rope.original_max_position_embeddings rope.beta_fast rope.beta_slow
    rope.low_freq_factor rope.high_freq_factor image_processor speculation speculation.method speculation.model
    speculation.num_speculative_tokens speculation.prompt_lookup_min speculation.prompt_lookup_max
    speculation.off_above=auto kv_cache_gib engine num_replicas num_cpus use_gpu=auto cluster_address api_key_env
    concurrency request_options max_tokens temperature top_p top_k min_p repetition_penalty presence_penalty
    frequency_penalty seed stop against tasks suite=lmflow task_data columns data data.path data.format data.columns
    data.weight data.config data.split data.revision data.sheet data.image_folder data.name sample_completions rewards
    rewards.accelerator_type rewards.label_selector rewards.resources rewards.path rewards.label rewards.weight
    rewards.num_gpus rewards.revision rewards.trust_remote_code judge judge.accelerator_type judge.label_selector
    judge.resources judge.model judge.adapter judge.revision judge.trust_remote_code judge.system judge.template
    judge.chat_template_kwargs judge.backend=auto judge.backend=transformers judge.backend=vllm judge.dtype=auto
    judge.dtype=bfloat16 judge.dtype=float16 judge.dtype=float32 judge.load_in_4bit=auto judge.max_model_len judge.rope
    judge.rope.type=linear judge.rope.type=ntk judge.rope.type=dynamic judge.rope.type=yarn judge.rope.type=llama3
    judge.rope.factor judge.rope.original_max_position_embeddings judge.rope.beta_fast judge.rope.beta_slow
    judge.rope.low_freq_factor judge.rope.high_freq_factor judge.image_processor judge.speculation
    judge.speculation.method judge.speculation.model judge.speculation.num_speculative_tokens
    judge.speculation.prompt_lookup_min judge.speculation.prompt_lookup_max judge.speculation.off_above=auto
    judge.kv_cache_gib judge.engine judge.num_replicas judge.num_cpus judge.use_gpu=auto judge.cluster_address
    judge.api_key_env judge.concurrency judge.request_options judge.max_tokens judge.temperature judge.top_p judge.top_k
    judge.min_p judge.repetition_penalty judge.presence_penalty judge.frequency_penalty judge.seed judge.stop
    judge.criteria metrics=accuracy metrics=loss metrics=perplexity metrics=loss_per_byte metrics=loss_per_completion
    metrics=reward metrics=exact_match metrics=chrf metrics=finished metrics=win_rate margin find_near_duplicates
    max_rows output resume role_map loss_on=assistant loss_on=last_assistant loss_on=all allow_special_tokens
    against_api_key_env tokenizer"
  VocabularyConfig: "model output revision trust_remote_code corpus corpus.path corpus.format corpus.columns
    corpus.weight corpus.config corpus.split corpus.revision corpus.sheet corpus.image_folder size min_frequency tokens
    special"
short name:
  TrainConfig: "path>model.path revision>model.revision trust_remote_code>model.trust_remote_code rope>model.rope.type
    type>model.rope.type factor>model.rope.factor
    original_max_position_embeddings>model.rope.original_max_position_embeddings beta_fast>model.rope.beta_fast
    beta_slow>model.rope.beta_slow low_freq_factor>model.rope.low_freq_factor
    high_freq_factor>model.rope.high_freq_factor image_processor>model.image_processor attention>model.attention
    columns>data.columns train>data.train eval>data.eval eval_ratio>data.eval_ratio train_ratio>data.train_ratio
    split_seed>data.split_seed template>data.template chat_template_kwargs>data.chat_template_kwargs system>data.system
    date>data.date loss_on>data.loss_on max_seq_len>data.max_seq_len chunk_len>data.chunk_len truncation>data.truncation
    shuffle>data.shuffle role_map>data.role_map allow_special_tokens>data.allow_special_tokens
    allow_image_paths>data.allow_image_paths max_rows>data.max_rows sample>data.sample on_bad_row>data.on_bad_row
    max_bad_ratio>data.max_bad_ratio window_bytes>data.window_bytes piece_bytes>data.piece_bytes cache>data.cache
    output>run.output storage_path>run.storage_path seed>run.seed overwrite>run.overwrite method>training.method
    strategy>training.strategy num_epochs>training.num_epochs max_steps>training.max_steps
    global_batch_size>training.global_batch_size micro_batch_tokens>training.micro_batch_tokens
    sequence_parallel_size>training.sequence_parallel_size precision>training.precision
    gradient_checkpointing>training.gradient_checkpointing freeze>training.freeze vision_tower>training.vision_tower
    ema_decay>training.ema_decay fast_layers>training.fast_layers compile>training.compile
    check_gradients>training.check_gradients profile_steps>training.profile_steps resume>training.resume
    eval_interval_steps>training.eval_interval_steps evals_per_epoch>training.evals_per_epoch
    eval_interval_minutes>training.eval_interval_minutes eval_on_start>training.eval_on_start
    early_stopping_patience>training.early_stopping_patience max_time_s>training.max_time_s callbacks>training.callbacks
    learning_rate>optimizer.learning_rate weight_decay>optimizer.weight_decay
    decay_embeddings>optimizer.decay_embeddings max_grad_norm>optimizer.max_grad_norm
    learning_rates>optimizer.learning_rates options>optimizer.options warmup_steps>schedule.warmup_steps
    warmup_ratio>schedule.warmup_ratio warmup_type>schedule.warmup_type min_ratio>schedule.min_ratio
    power>schedule.power decay_ratio>schedule.decay_ratio function>objective.function teacher>objective.teacher
    teacher_revision>objective.teacher_revision teacher_trust_remote_code>objective.teacher_trust_remote_code
    divergence>objective.divergence beta>objective.beta margin>objective.margin robust>objective.robust
    length_normalized>objective.length_normalized nll_weight>objective.nll_weight
    center_rewards_coefficient>objective.center_rewards_coefficient desirable_weight>objective.desirable_weight
    undesirable_weight>objective.undesirable_weight advantages>objective.advantages average>objective.average
    importance_sampling_level>objective.importance_sampling_level clip_low>objective.clip_low
    clip_high>objective.clip_high keep_clipped>objective.keep_clipped kl_weight>objective.kl_weight
    mask_truncated_completions>objective.mask_truncated_completions overlong_tokens>objective.overlong_tokens
    dynamic_sampling>objective.dynamic_sampling accelerator_type>cluster.accelerator_type
    label_selector>cluster.label_selector resources>rollout.resources rewards>rollout.rewards
    num_generations>rollout.num_generations max_tokens>rollout.max_tokens temperature>rollout.temperature
    environment>rollout.environment agent>rollout.agent max_turns>rollout.max_turns
    tool_timeout_s>rollout.tool_timeout_s timeout_s>rollout.timeout_s max_conversations>rollout.max_conversations
    steps_per_generation>rollout.steps_per_generation max_staleness>rollout.max_staleness
    num_engines>rollout.num_engines engine>rollout.engine reward_timeout_s>rollout.reward_timeout_s
    max_unscored_ratio>rollout.max_unscored_ratio neftune_alpha>loss.neftune_alpha
    router_aux_loss_coef>loss.router_aux_loss_coef adapter>lora.adapter rank>lora.rank alpha>lora.alpha
    dropout>lora.dropout target_modules>lora.target_modules expert_rank>lora.expert_rank expert_alpha>lora.expert_alpha
    use_rslora>lora.use_rslora use_dora>lora.use_dora rank_pattern>lora.rank_pattern alpha_pattern>lora.alpha_pattern
    modules_to_save>lora.modules_to_save trainable_tokens>lora.trainable_tokens
    trainable_token_indices>lora.trainable_token_indices num_active_layers>lisa.num_active_layers
    reshard_after_forward>fsdp.reshard_after_forward shard_size>fsdp.shard_size cpu_offload>fsdp.cpu_offload
    reduce_in_fp32>fsdp.reduce_in_fp32 stage>deepspeed.stage offload_optimizer>deepspeed.offload_optimizer
    offload_param>deepspeed.offload_param config>deepspeed.config saves_per_epoch>checkpoint.saves_per_epoch
    interval_minutes>checkpoint.interval_minutes keep_last>checkpoint.keep_last keep_best>checkpoint.keep_best
    metric>checkpoint.metric asynchronous>checkpoint.asynchronous which>export.which tasks>evaluation.tasks
    task_data>evaluation.task_data report_to>metrics.report_to log_interval_steps>metrics.log_interval_steps
    project>metrics.project run_name>metrics.run_name group>metrics.group tags>metrics.tags wandb>metrics.wandb
    entity>metrics.wandb.entity mlflow>metrics.mlflow tracking_uri>metrics.mlflow.tracking_uri
    resources_per_worker>cluster.resources_per_worker placement_strategy>cluster.placement_strategy
    address>cluster.address num_workers>cluster.num_workers on_shortage>cluster.on_shortage
    resize_interval_s>cluster.resize_interval_s cpus_per_worker>cluster.cpus_per_worker use_gpu>cluster.use_gpu
    start_timeout_s>cluster.start_timeout_s max_failures>cluster.max_failures stuck_timeout_s>cluster.stuck_timeout_s
    cluster_address>cluster.address model>model.path data>data.train optimizer>optimizer.name schedule>schedule.name
    objective>objective.name deepspeed>deepspeed.config"
  SweepConfig: "max_rates>search.max_rates startup_trials>search.startup_trials grace_percent>scheduler.grace_percent
    reduction_factor>scheduler.reduction_factor trials>budget.trials time_s>budget.time_s tokens>budget.tokens
    accelerator_type>resources.accelerator_type label_selector>resources.label_selector
    resources_per_worker>resources.resources_per_worker placement_strategy>resources.placement_strategy
    num_workers>resources.num_workers cpus_per_worker>resources.cpus_per_worker
    gpus_per_worker>resources.gpus_per_worker path>set.model.path revision>set.model.revision
    trust_remote_code>set.model.trust_remote_code rope>set.model.rope.type type>set.model.rope.type
    factor>set.model.rope.factor original_max_position_embeddings>set.model.rope.original_max_position_embeddings
    beta_fast>set.model.rope.beta_fast beta_slow>set.model.rope.beta_slow low_freq_factor>set.model.rope.low_freq_factor
    high_freq_factor>set.model.rope.high_freq_factor image_processor>set.model.image_processor
    attention>set.model.attention columns>set.data.columns train>set.data.train eval>set.data.eval
    eval_ratio>set.data.eval_ratio train_ratio>set.data.train_ratio split_seed>set.data.split_seed
    template>set.data.template chat_template_kwargs>set.data.chat_template_kwargs system>set.data.system
    date>set.data.date loss_on>set.data.loss_on max_seq_len>set.data.max_seq_len chunk_len>set.data.chunk_len
    truncation>set.data.truncation shuffle>set.data.shuffle role_map>set.data.role_map
    allow_special_tokens>set.data.allow_special_tokens allow_image_paths>set.data.allow_image_paths
    max_rows>set.data.max_rows sample>set.data.sample on_bad_row>set.data.on_bad_row
    max_bad_ratio>set.data.max_bad_ratio window_bytes>set.data.window_bytes piece_bytes>set.data.piece_bytes
    cache>set.data.cache storage_path>set.run.storage_path seed>set.run.seed overwrite>set.run.overwrite
    method>set.training.method strategy>set.training.strategy num_epochs>set.training.num_epochs
    max_steps>set.training.max_steps global_batch_size>set.training.global_batch_size
    micro_batch_tokens>set.training.micro_batch_tokens sequence_parallel_size>set.training.sequence_parallel_size
    precision>set.training.precision gradient_checkpointing>set.training.gradient_checkpointing
    freeze>set.training.freeze vision_tower>set.training.vision_tower ema_decay>set.training.ema_decay
    fast_layers>set.training.fast_layers compile>set.training.compile check_gradients>set.training.check_gradients
    profile_steps>set.training.profile_steps resume>set.training.resume
    eval_interval_steps>set.training.eval_interval_steps evals_per_epoch>set.training.evals_per_epoch
    eval_interval_minutes>set.training.eval_interval_minutes eval_on_start>set.training.eval_on_start
    early_stopping_patience>set.training.early_stopping_patience max_time_s>set.training.max_time_s
    callbacks>set.training.callbacks learning_rate>set.optimizer.learning_rate weight_decay>set.optimizer.weight_decay
    decay_embeddings>set.optimizer.decay_embeddings max_grad_norm>set.optimizer.max_grad_norm
    learning_rates>set.optimizer.learning_rates options>set.optimizer.options warmup_steps>set.schedule.warmup_steps
    warmup_ratio>set.schedule.warmup_ratio warmup_type>set.schedule.warmup_type min_ratio>set.schedule.min_ratio
    power>set.schedule.power decay_ratio>set.schedule.decay_ratio function>set.objective.function
    teacher>set.objective.teacher teacher_revision>set.objective.teacher_revision
    teacher_trust_remote_code>set.objective.teacher_trust_remote_code divergence>set.objective.divergence
    beta>set.objective.beta margin>set.objective.margin robust>set.objective.robust
    length_normalized>set.objective.length_normalized nll_weight>set.objective.nll_weight
    center_rewards_coefficient>set.objective.center_rewards_coefficient desirable_weight>set.objective.desirable_weight
    undesirable_weight>set.objective.undesirable_weight advantages>set.objective.advantages
    average>set.objective.average importance_sampling_level>set.objective.importance_sampling_level
    clip_low>set.objective.clip_low clip_high>set.objective.clip_high keep_clipped>set.objective.keep_clipped
    kl_weight>set.objective.kl_weight mask_truncated_completions>set.objective.mask_truncated_completions
    overlong_tokens>set.objective.overlong_tokens dynamic_sampling>set.objective.dynamic_sampling
    rewards>set.rollout.rewards num_generations>set.rollout.num_generations max_tokens>set.rollout.max_tokens
    temperature>set.rollout.temperature environment>set.rollout.environment agent>set.rollout.agent
    max_turns>set.rollout.max_turns tool_timeout_s>set.rollout.tool_timeout_s timeout_s>set.rollout.timeout_s
    max_conversations>set.rollout.max_conversations steps_per_generation>set.rollout.steps_per_generation
    max_staleness>set.rollout.max_staleness num_engines>set.rollout.num_engines engine>set.rollout.engine
    reward_timeout_s>set.rollout.reward_timeout_s max_unscored_ratio>set.rollout.max_unscored_ratio
    neftune_alpha>set.loss.neftune_alpha router_aux_loss_coef>set.loss.router_aux_loss_coef adapter>set.lora.adapter
    rank>set.lora.rank alpha>set.lora.alpha dropout>set.lora.dropout target_modules>set.lora.target_modules
    expert_rank>set.lora.expert_rank expert_alpha>set.lora.expert_alpha use_rslora>set.lora.use_rslora
    use_dora>set.lora.use_dora rank_pattern>set.lora.rank_pattern alpha_pattern>set.lora.alpha_pattern
    modules_to_save>set.lora.modules_to_save trainable_tokens>set.lora.trainable_tokens
    trainable_token_indices>set.lora.trainable_token_indices num_active_layers>set.lisa.num_active_layers
    reshard_after_forward>set.fsdp.reshard_after_forward shard_size>set.fsdp.shard_size cpu_offload>set.fsdp.cpu_offload
    reduce_in_fp32>set.fsdp.reduce_in_fp32 stage>set.deepspeed.stage offload_optimizer>set.deepspeed.offload_optimizer
    offload_param>set.deepspeed.offload_param config>set.deepspeed.config saves_per_epoch>set.checkpoint.saves_per_epoch
    interval_minutes>set.checkpoint.interval_minutes keep_last>set.checkpoint.keep_last
    keep_best>set.checkpoint.keep_best asynchronous>set.checkpoint.asynchronous which>set.export.which
    tasks>set.evaluation.tasks task_data>set.evaluation.task_data report_to>set.metrics.report_to
    log_interval_steps>set.metrics.log_interval_steps project>set.metrics.project run_name>set.metrics.run_name
    group>set.metrics.group tags>set.metrics.tags wandb>set.metrics.wandb entity>set.metrics.wandb.entity
    mlflow>set.metrics.mlflow tracking_uri>set.metrics.mlflow.tracking_uri address>set.cluster.address
    on_shortage>set.cluster.on_shortage resize_interval_s>set.cluster.resize_interval_s use_gpu>set.cluster.use_gpu
    start_timeout_s>set.cluster.start_timeout_s max_failures>set.cluster.max_failures
    stuck_timeout_s>set.cluster.stuck_timeout_s cluster_address>set.cluster.address model>set.model.path
    data>set.data.train run>set.run training>set.training optimizer>set.optimizer.name schedule>set.schedule.name
    objective>set.objective.name rollout>set.rollout loss>set.loss lora>set.lora lisa>set.lisa fsdp>set.fsdp
    deepspeed>set.deepspeed.config checkpoint>set.checkpoint export>set.export evaluation>set.evaluation
    metrics>set.metrics cluster>set.cluster"
  ChatConfig: "type>rope.type factor>rope.factor original_max_position_embeddings>rope.original_max_position_embeddings
    beta_fast>rope.beta_fast beta_slow>rope.beta_slow low_freq_factor>rope.low_freq_factor
    high_freq_factor>rope.high_freq_factor method>speculation.method
    num_speculative_tokens>speculation.num_speculative_tokens prompt_lookup_min>speculation.prompt_lookup_min
    prompt_lookup_max>speculation.prompt_lookup_max off_above>speculation.off_above max_seq_len>max_model_len
    precision>dtype enforce_eager>engine.enforce_eager max_num_seqs>engine.max_num_seqs
    max_num_batched_tokens>engine.max_num_batched_tokens gpu_memory_utilization>engine.gpu_memory_utilization
    kv_cache_memory_bytes>engine.kv_cache_memory_bytes tensor_parallel_size>engine.tensor_parallel_size
    pipeline_parallel_size>engine.pipeline_parallel_size rope>rope.type speculation>speculation.method"
  ServeConfig: "type>rope.type factor>rope.factor original_max_position_embeddings>rope.original_max_position_embeddings
    beta_fast>rope.beta_fast beta_slow>rope.beta_slow low_freq_factor>rope.low_freq_factor
    high_freq_factor>rope.high_freq_factor method>speculation.method
    num_speculative_tokens>speculation.num_speculative_tokens prompt_lookup_min>speculation.prompt_lookup_min
    prompt_lookup_max>speculation.prompt_lookup_max off_above>speculation.off_above max_concurrent>limits.max_concurrent
    max_queue>limits.max_queue request_timeout_s>limits.request_timeout_s max_request_mib>limits.max_request_mib
    requests_per_minute>limits.requests_per_minute tokens_per_minute>limits.tokens_per_minute max_seq_len>max_model_len
    precision>dtype trust_remote_code>engine.trust_remote_code enforce_eager>engine.enforce_eager
    max_num_seqs>engine.max_num_seqs max_num_batched_tokens>engine.max_num_batched_tokens
    gpu_memory_utilization>engine.gpu_memory_utilization kv_cache_memory_bytes>engine.kv_cache_memory_bytes
    tensor_parallel_size>engine.tensor_parallel_size pipeline_parallel_size>engine.pipeline_parallel_size rope>rope.type
    speculation>speculation.method"
  GenerateConfig: "type>rope.type factor>rope.factor
    original_max_position_embeddings>rope.original_max_position_embeddings beta_fast>rope.beta_fast
    beta_slow>rope.beta_slow low_freq_factor>rope.low_freq_factor high_freq_factor>rope.high_freq_factor
    method>speculation.method num_speculative_tokens>speculation.num_speculative_tokens
    prompt_lookup_min>speculation.prompt_lookup_min prompt_lookup_max>speculation.prompt_lookup_max
    off_above>speculation.off_above max_seq_len>max_model_len precision>dtype enforce_eager>engine.enforce_eager
    max_num_seqs>engine.max_num_seqs max_num_batched_tokens>engine.max_num_batched_tokens
    gpu_memory_utilization>engine.gpu_memory_utilization kv_cache_memory_bytes>engine.kv_cache_memory_bytes
    tensor_parallel_size>engine.tensor_parallel_size pipeline_parallel_size>engine.pipeline_parallel_size rope>rope.type
    speculation>speculation.method"
  EvaluateConfig: "criteria>judge.criteria max_seq_len>max_model_len precision>dtype enforce_eager>engine.enforce_eager
    max_num_seqs>engine.max_num_seqs max_num_batched_tokens>engine.max_num_batched_tokens
    gpu_memory_utilization>engine.gpu_memory_utilization kv_cache_memory_bytes>engine.kv_cache_memory_bytes
    tensor_parallel_size>engine.tensor_parallel_size pipeline_parallel_size>engine.pipeline_parallel_size rope>rope.type
    speculation>speculation.method judge>judge.model"
built-in:
  optimizer: "adabelief adabound adadelta adafactor adagrad adam adam_mini adamax adamp adamw adamw_8bit adan ademamix
    apollo came galore lamb lars lion lion_8bit muon nadam novograd radam rmsprop schedulefree_adamw schedulefree_sgd
    sgd sgdp soap sophia yogi paged_adamw_8bit paged_lion_8bit"
  template: "chatglm3 chatml deepseek deepseek_v2 deepseek_v3 deepseek_r1 deepseek_r1_distill disable empty
    empty_no_special_tokens gemma gemma3 hymba internlm2 llama2 llama3 llama3_for_tool phi3 qwen2 qwen2_5 qwen2_5_1m
    qwen2_5_math qwen2_for_tool qwen3 qwen_qwq yi yi1_5 zephyr"
  format: "paired_text_to_text preference preference_messages openai_preference kto kto_messages rejected_response
    conversation hermes sharegpt alpaca prompt_completion prompt_response question_answer text2text query_response xlam
    tokens image_text text lines glaive text_to_textlist text_to_scored_textlist"
  task: "arc_easy arc_challenge hellaswag piqa winogrande openbookqa siqa boolq commonsense_qa lambada_openai mmlu
    truthfulqa gsm8k ifeval"
option:
  train x: "**TrainConfig --verbose --json"
  plan x: "**TrainConfig --verbose --json --tokens-per-second=1 --memory-gib=1"
  sweep x: "**SweepConfig --verbose --json --resume=1 --retry-failed --dry-run"
  chat x: "**ChatConfig --verbose --json --image=1"
  serve x: "**ServeConfig --verbose --json --dry-run"
  deploy x: "**ServeConfig --verbose --json --status --delete --dry-run"
  ui x: "**UiConfig --verbose --json"
  generate x: "**GenerateConfig --verbose --json"
  score x: "**ScoreConfig --verbose --json"
  evaluate x: "**EvaluateConfig --verbose --json --compare=1=1 --fail-if=worse"
  data preview x: "**TrainConfig --verbose --json --rows=1"
  data stats x: "**TrainConfig --verbose --json"
  data convert x x: "--verbose --json --format=1 --columns=1"
  data templates: "--verbose --json"
  vocab extend x: "**VocabularyConfig --verbose --json --tokens-file=1"
  optim list: "--verbose --json"
  adapter merge x --output=1: "--verbose --json --base=1 --dtype=1"
  export x: "--verbose --json --step=1 --output=1 --dtype=1 --gguf=1 --push=1 --trust-remote-code"
  explain x: "--verbose --json --step=1 --row=1 --rows=1 --trust-remote-code"
  runs x: "--verbose --json --sort=1 --of=1 --settings"
  report x: "--verbose --json"
  config show x: "**TrainConfig --verbose --json"
  config explain x: "--verbose --json"
  config schema: "--verbose --json api-keys chat evaluate generate ray-serve score serve sweep tasks template train ui
    vocab"
member:
  raylm: "BudgetConfig Callback ChatConfig CheckpointConfig CheckpointError ClusterConfig ClusterError ConfigError
    DataConfig DataError DeepspeedConfig Deployment DimensionConfig Endpoint EvalSourceConfig EvaluateConfig
    EvaluationResult ExplainedRow ExportConfig ExportResult FsdpConfig GenerateConfig GenerateResult GgufResult
    JudgeConfig LimitsConfig LisaConfig LoraConfig LossConfig MergeResult MetricsConfig MissingVllmError MlflowConfig
    ModelArgs ModelConfig ModelError ObjectiveConfig OptimizerConfig PeriodicEvaluationConfig Plan RaylmError
    ResourcesConfig RewardConfig RolloutConfig RopeConfig Run RunConfig RunDirError ScheduleConfig SchedulerConfig
    ScoreConfig ScoreResult SearchConfig ServeConfig ServingError SourceConfig SpeculationConfig StepResult SweepConfig
    SweepResult TrainConfig TrainResult TrainerConfig TrainingError UiConfig UiEndpoint VocabularyConfig
    VocabularyResult WandbConfig __version__ chat compare connect deploy evaluate explain export export_gguf
    extend_vocabulary generate merge_adapter plan push_to_hub score serve serve_ui sweep tokenize train"
  raylm.Callback: "after_step before_step check close save start"
  raylm.CheckpointError: "where problem remedy"
  raylm.ClusterError: "where problem remedy"
  raylm.ConfigError: "where problem remedy"
  raylm.DataError: "where problem remedy"
  raylm.Deployment: "app_name models replicas status url"
  raylm.Endpoint: "adapter app_name example model models proxy url wait"
  raylm.EvaluationResult: "answers check folders near_duplicates report results rows_dataframe unused verdict"
  raylm.ExplainedRow: "copies loss reward row spans step text"
  raylm.ExportResult: "adapter_dir dtype export_dir kept_ratio step"
  raylm.GenerateResult: "completion_tokens completions cut_off failed output prompt_tokens prompts resumed to_dataset
    tokens_per_second"
  raylm.GgufResult: "file num_bytes type"
  raylm.MergeResult: "base dtype kept_ratio output"
  raylm.MissingVllmError: "where problem remedy"
  raylm.ModelError: "where problem remedy"
  raylm.Plan: "auto_settings caveat chosen computed_tokens data_source device duration engine examples fits
    fitting_settings flops flops_per_token global_batch_size gradient_checkpointing idle_ratio is_online limit_bytes
    limit_source loss_token_ratio memory method micro_batch_tokens model node_bytes node_limit_bytes node_workers
    parameters precision rejected sequences sharing_obstacle steps steps_per_epoch strategy tokens tokens_per_step
    trainable_parameters workers"
  raylm.RaylmError: "where problem remedy"
  raylm.Run: "log metrics micro_batches model save step stop strategy"
  raylm.RunDirError: "where problem remedy"
  raylm.ScoreResult: "completions failed output resumed rows to_dataset"
  raylm.ServingError: "where problem remedy"
  raylm.StepResult: "computed_tokens data_seconds grad_norm learning_rate loss loss_tokens metrics seconds step tokens"
  raylm.SweepResult: "best best_config checkpoint export_dir export_failed interrupted is_above_default metric mode
    ranking report result_grid results seconds settings signal states step sweep_dir trials_dataframe value"
  raylm.TrainResult: "adapter_dir best_step can_evaluate data export_dir exported_step is_reward_model kept_ratio
    metrics metrics_dataframe outcome output report run_dir seconds signal steps stopped summarize"
  raylm.TrainingError: "where problem remedy"
  raylm.UiEndpoint: "folder login_url token url wait"
  raylm.VocabularyResult: "first_new_id learned_tokens output tokens vocab_size vocab_size_before"
  raylm.serving: "build_app"
  raylm.optim.elementwise: "AdamMini Lamb Sophia"
  raylm.optim.bnb_8bit: "AdamW Lion"
  raylm.optim.matrix_optimizers: "Apollo GaLore Muon"
  raylm.optim.soap: "Soap"
  raylm.training.callbacks: "Callback"
parameter:
  raylm.BudgetConfig: "trials time_s tokens"
  raylm.Callback.after_step: "0:self! 1:run! 2:result!"
  raylm.Callback.before_step: "0:self! 1:run!"
  raylm.Callback.check: "0:self! 1:config!"
  raylm.Callback.close: "0:self! 1:run!"
  raylm.Callback.save: "0:self! 1:run!"
  raylm.Callback.start: "0:self! 1:run!"
  raylm.ChatConfig: "accelerator_type label_selector resources model! adapter revision trust_remote_code system template
    chat_template_kwargs backend dtype load_in_4bit max_model_len rope image_processor speculation kv_cache_gib engine
    num_replicas num_cpus use_gpu cluster_address api_key_env concurrency request_options max_tokens temperature top_p
    top_k min_p repetition_penalty presence_penalty frequency_penalty seed stop"
  raylm.CheckpointConfig: "interval_steps saves_per_epoch interval_minutes keep_last keep_best metric mode asynchronous"
  raylm.ClusterConfig: "accelerator_type label_selector resources_per_worker placement_strategy address num_workers
    on_shortage resize_interval_s cpus_per_worker use_gpu start_timeout_s max_failures stuck_timeout_s"
  raylm.DataConfig: "columns train! eval eval_ratio train_ratio split_seed template chat_template_kwargs system date
    loss_on max_seq_len chunk_len truncation shuffle role_map allow_special_tokens allow_image_paths max_rows sample
    on_bad_row max_bad_ratio window_bytes piece_bytes cache"
  raylm.DeepspeedConfig: "stage offload_optimizer offload_param config"
  raylm.DimensionConfig: "choice uniform loguniform integers log_integers suggested multiple_of points when"
  raylm.Endpoint.wait: "0:self!"
  raylm.EvalSourceConfig: "path! format columns weight config split revision sheet image_folder name"
  raylm.EvaluateConfig: "accelerator_type label_selector resources model! adapter revision trust_remote_code system
    template chat_template_kwargs backend dtype load_in_4bit max_model_len rope image_processor speculation kv_cache_gib
    engine num_replicas num_cpus use_gpu cluster_address api_key_env concurrency request_options max_tokens temperature
    top_p top_k min_p repetition_penalty presence_penalty frequency_penalty seed stop against tasks suite task_data
    columns data sample_completions rewards judge metrics margin find_near_duplicates max_rows output resume role_map
    loss_on allow_special_tokens against_api_key_env tokenizer"
  raylm.ExportConfig: "enabled which dtype"
  raylm.FsdpConfig: "reshard_after_forward shard_size cpu_offload reduce_in_fp32"
  raylm.GenerateConfig: "accelerator_type label_selector resources model! adapter revision trust_remote_code system
    template chat_template_kwargs backend dtype load_in_4bit max_model_len rope image_processor speculation kv_cache_gib
    engine num_replicas num_cpus use_gpu cluster_address api_key_env concurrency request_options max_tokens temperature
    top_p top_k min_p repetition_penalty presence_penalty frequency_penalty seed stop prompts columns data output
    role_map turns max_rows on_error overwrite resume n logprobs token_ids structured_outputs batch_size"
  raylm.GenerateResult.to_dataset: "0:self!"
  raylm.JudgeConfig: "accelerator_type label_selector resources model! adapter revision trust_remote_code system
    template chat_template_kwargs backend dtype load_in_4bit max_model_len rope image_processor speculation kv_cache_gib
    engine num_replicas num_cpus use_gpu cluster_address api_key_env concurrency request_options max_tokens temperature
    top_p top_k min_p repetition_penalty presence_penalty frequency_penalty seed stop criteria"
  raylm.LimitsConfig: "max_concurrent max_queue request_timeout_s max_request_mib requests_per_minute tokens_per_minute"
  raylm.LisaConfig: "num_active_layers interval_steps"
  raylm.LoraConfig: "adapter rank alpha dropout target_modules expert_rank expert_alpha use_rslora use_dora rank_pattern
    alpha_pattern modules_to_save trainable_tokens trainable_token_indices"
  raylm.LossConfig: "label_smoothing neftune_alpha router_aux_loss_coef"
  raylm.MetricsConfig: "report_to log_interval_steps project run_name group tags wandb mlflow"
  raylm.MlflowConfig: "tracking_uri"
  raylm.ModelArgs: "accelerator_type label_selector resources model name aliases max_model_len rope template dtype
    kv_cache_gib num_replicas target_ongoing_requests downscale_delay_s graceful_shutdown_timeout_s num_cpus num_gpus
    placement_group_strategy tool_call_parser speculation adapter adapters max_loras max_lora_rank share_prefix_cache
    engine"
  raylm.ModelConfig: "path! revision trust_remote_code rope image_processor attention"
  raylm.ObjectiveConfig: "name function teacher teacher_revision teacher_trust_remote_code divergence beta margin
    label_smoothing robust length_normalized nll_weight center_rewards_coefficient desirable_weight undesirable_weight
    advantages average importance_sampling_level clip_low clip_high keep_clipped kl_weight mask_truncated_completions
    overlong_tokens dynamic_sampling"
  raylm.OptimizerConfig: "name learning_rate weight_decay decay_embeddings max_grad_norm learning_rates options"
  raylm.PeriodicEvaluationConfig: "tasks! task_data max_rows"
  raylm.ResourcesConfig: "accelerator_type label_selector resources_per_worker placement_strategy num_workers
    cpus_per_worker gpus_per_worker"
  raylm.RewardConfig: "accelerator_type label_selector resources path! label weight num_gpus revision trust_remote_code"
  raylm.RolloutConfig: "accelerator_type label_selector resources rewards num_generations max_tokens temperature
    environment agent max_turns tool_timeout_s timeout_s max_conversations steps_per_generation max_staleness
    num_engines engine reward_timeout_s max_unscored_ratio"
  raylm.RopeConfig: "type! factor! original_max_position_embeddings beta_fast beta_slow low_freq_factor
    high_freq_factor"
  raylm.Run.log: "0:self! 1:metrics!"
  raylm.Run.save: "0:self!"
  raylm.Run.stop: "0:self! 1:reason!"
  raylm.RunConfig: "output storage_path seed overwrite"
  raylm.ScheduleConfig: "name warmup_steps warmup_ratio warmup_type min_ratio power decay_ratio"
  raylm.SchedulerConfig: "name grace_percent reduction_factor"
  raylm.ScoreConfig: "accelerator_type label_selector resources model! revision columns label data! output template
    chat_template_kwargs role_map max_seq_len precision trust_remote_code max_rows overwrite batch_size num_replicas
    num_cpus use_gpu cluster_address"
  raylm.ScoreResult.to_dataset: "0:self!"
  raylm.SearchConfig: "name max_rates startup_trials"
  raylm.ServeConfig: "accelerator_type label_selector resources model name aliases max_model_len rope template dtype
    kv_cache_gib num_replicas target_ongoing_requests downscale_delay_s graceful_shutdown_timeout_s num_cpus num_gpus
    placement_group_strategy tool_call_parser speculation adapter adapters max_loras max_lora_rank share_prefix_cache
    engine models gateway api_key_file allowed_hosts limits access_log log_prompts app_name route_prefix host port proxy
    chat_affinity tls_cert_file tls_key_file cluster_address start_timeout_s drop_names drop_settings"
  raylm.SourceConfig: "path! format columns weight config split revision sheet image_folder"
  raylm.SpeculationConfig: "method! model num_speculative_tokens prompt_lookup_min prompt_lookup_max off_above"
  raylm.SweepConfig: "base set output space metric mode search scheduler budget resources max_concurrent_trials keep
    export_best"
  raylm.TrainConfig: "model! data! run training optimizer schedule objective rollout loss lora lisa fsdp deepspeed
    checkpoint export evaluation metrics cluster"
  raylm.TrainResult.summarize: "0:self! for_shell"
  raylm.TrainerConfig: "method strategy num_epochs max_steps global_batch_size micro_batch_tokens sequence_parallel_size
    precision gradient_checkpointing freeze vision_tower ema_decay fast_layers compile check_gradients profile_steps
    resume eval_interval_steps evals_per_epoch eval_interval_minutes eval_on_start early_stopping_patience max_time_s
    callbacks"
  raylm.UiConfig: "folder read_only models max_upload_mib token_file allowed_hosts allowed_origins host port
    tls_cert_file tls_key_file cluster_address use_gpu"
  raylm.UiEndpoint.wait: "0:self!"
  raylm.VocabularyConfig: "model! output! revision trust_remote_code corpus size min_frequency tokens special"
  raylm.WandbConfig: "mode entity"
  raylm.chat ChatConfig: "0:model! 1:prompt! stream images system adapter max_tokens temperature top_p top_k
    repetition_penalty seed stop chat_template_kwargs"
  raylm.compare: "0:old! 1:new! 2:metrics margin"
  raylm.connect: "0:address 1:num_cpus"
  raylm.deploy ServeConfig: "0:config 1:overrides model app_name cluster_address host port api_key_file num_replicas"
  raylm.evaluate EvaluateConfig: "0:config 1:overrides model against data tasks metrics rewards judge output system
    max_tokens max_rows num_replicas"
  raylm.explain: "0:run_dir! step row count trust_remote_code"
  raylm.export: "0:run_dir! 1:step output dtype trust_remote_code"
  raylm.export_gguf: "0:model! 1:file! 2:type"
  raylm.extend_vocabulary VocabularyConfig: "0:config 1:overrides model output tokens special corpus size"
  raylm.generate GenerateConfig: "0:config 1:prompts model data output adapter system max_tokens temperature top_p n
    max_rows num_replicas overwrite"
  raylm.merge_adapter: "0:adapter! 1:output! base dtype"
  raylm.plan TrainConfig: "0:config 1:overrides model data method max_seq_len num_workers tokens_per_second memory_gib"
  raylm.push_to_hub: "0:model! 1:repository!"
  raylm.score ScoreConfig: "0:config 1:overrides model data output max_rows num_replicas overwrite"
  raylm.serve ServeConfig: "0:config 1:overrides model name adapter host port api_key_file max_model_len dtype
    num_replicas speculation engine"
  raylm.serve_ui UiConfig: "0:config 1:overrides folder host port models read_only"
  raylm.sweep SweepConfig: "0:config 1:overrides model data output base space trials metric search scheduler resume
    retry_failed"
  raylm.tokenize: "0:dataset! 1:model! format max_seq_len system on_bad_row"
  raylm.train TrainConfig: "0:config 1:overrides model data output method objective rewards num_epochs max_steps
    learning_rate global_batch_size max_seq_len system eval_ratio num_workers resume callbacks"
job:
  quantize.py: "--type --data --max-rows --max-seq-len"
  sweep_optimizers.py: "--model --data --output --optimizers --own-rate --max-rates --use-gpu"
  train_and_deploy.py: "--model --data --eval-ratio --output --port --use-gpu"
  train_lisa.py: "--model --data --output --use-gpu"
  train_on_dataset.py: "--model --data --output --use-gpu"
  train_own_loop.py: "--model --data --output --num-workers --num-epochs --learning-rate --use-gpu"
  train_zero3.py: "--model --data --output --num-workers --batch-size --use-gpu"
variable:
  raylm: "RAYLM_GROUP_SEED RAYLM_LOG_LEVEL RAYLM_SEED RAYLM_TRUSTED_URLS RAYLM_USER_OPENAI_API_KEY
    RAYLM_USER_OPENAI_BASE_URL"
