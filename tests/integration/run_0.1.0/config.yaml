model:
  path: FOLDER/model
  revision: null
  trust_remote_code: false
  rope: null
  attention: auto
  kernels: torch
data:
  train:
  - path: FOLDER/data.json
    format: auto
    columns: {}
    weight: 1.0
    template: null
    config: null
    split: train
    revision: null
    streaming: true
  eval: []
  eval_ratio: null
  template: auto
  chat_template_kwargs: {}
  loss_on: assistant
  max_seq_len: 64
  truncation: drop
  packing: true
  shuffle: true
  role_map: {}
  allow_special_tokens: false
  max_rows: null
  sample: 1.0
  on_bad_row: error
  max_bad_ratio: 0.2
  window_tokens: null
  cache: true
run:
  dir: FOLDER/run
  storage_path: null
  seed: 0
  overwrite: false
training:
  method: lora
  strategy: auto
  num_epochs: 1
  max_steps: 4
  global_batch_size: 1
  micro_batch_size: 1
  sequence_parallel_size: 1
  precision: fp32
  gradient_checkpointing: false
  freeze: []
  vision_tower: false
  ema_decay: null
  compile: false
  fp8: false
  resume: null
  eval_interval_steps: null
  eval_on_start: false
  early_stopping_patience: null
  max_time_s: null
  callbacks: []
  profile_steps: null
optimizer:
  name: adamw
  learning_rate: 0.01
  weight_decay: 0.0
  decay_embeddings: true
  max_grad_norm: 1.0
  learning_rates: {}
  options: {}
schedule:
  name: constant
  warmup_steps: 0
  min_ratio: 0.0
  power: 1.0
  decay_ratio: 0.1
  rise_share: 0.3
  start_ratio: 0.04
objective:
  name: sft
  beta: null
  margin: null
  label_smoothing: null
  robust: null
  length_normalized: null
  nll_weight: null
  centering: null
  desirable_weight: null
  undesirable_weight: null
  advantages: null
  average: null
  ratio: null
  clip_low: null
  clip_high: null
  keep_clipped: null
  kl_weight: null
  mask_truncated_completions: null
  overlong_tokens: null
  refill: null
rollout: null
loss:
  label_smoothing: 0.0
  z_loss: 0.0
  neftune_alpha: 0.0
  router_aux: 0.0
lora:
  adapter: null
  rank: 1
  alpha: 32.0
  dropout: 0.0
  target_modules:
  - q_proj
  use_rslora: false
  use_dora: false
  rank_pattern: {}
  alpha_pattern: {}
  modules_to_save: []
  new_rows: true
lisa: null
fsdp: null
deepspeed: null
checkpoint:
  interval_steps: 2
  keep_last: 9
  keep_best: true
  metric: eval/loss
  mode: null
  asynchronous: true
  mirror: null
export:
  enabled: true
  which: auto
  dtype: auto
evaluation: null
metrics:
  sinks: []
  log_interval_steps: 1
  project: raylm
  run_name: null
  group: null
  tags: []
  wandb: null
  mlflow: null
cluster:
  address: null
  num_workers: 1
  resize_interval_s: 60.0
  cpus_per_worker: 1
  use_gpu: auto
  start_timeout_s: 1800.0
  max_failures: 3
  stuck_timeout_s: 1800.0
