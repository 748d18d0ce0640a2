"""LoRA and QLoRA. models/prepare.py adds the adapters, because exports and rollout engines need them too."""

import logging
from typing import TYPE_CHECKING

from raylm.errors import ConfigError
from raylm.models import nf4
from raylm.models.experts.lora import find_expert_adapters
from raylm.models.experts.products import find_experts
from raylm.models.load import build_meta_model
from raylm.models.lora.apply import check_lora
from raylm.models.lora.load import check_adapter_tokens
from raylm.models.prepare import prepare_model
from raylm.optim.registry import get_optimizer_spec
from raylm.trainer.methods.base import Method

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PretrainedConfig

logger = logging.getLogger(__name__)


class Lora(Method):
    def check_model(self, model_config: "PretrainedConfig") -> None:
        config = self.config
        model = build_meta_model(config.model, model_config, scores=config.objective.spec.scores)
        check_lora(model, config.lora, vision_tower=config.training.vision_tower)
        if config.lora.adapter:
            check_adapter_tokens(config.model, config.lora.adapter)
        if config.method.quantized:
            nf4.check_bitsandbytes()
            nf4.adopt_published_quantization(model, config.model)
            nf4.check_quantizable(model)
            nf4.report_unquantized_weights(model)
        if find_experts(model):
            self._check_expert_adapters(prepare_model(model, config))
        elif config.lora.adapter:
            prepare_model(model, config)  # checks that the adapter fits

    def describe(self) -> str:
        return f"{super().describe()} (rank {self.config.lora.rank})"

    def _check_expert_adapters(self, model: "PeftModel") -> None:
        """Logs whether LoRA trains the experts of a model. Raises RaylmError if its adapters cannot be trained."""
        layers = find_expert_adapters(model)
        if not layers:
            logger.info("The experts get no adapters. Set lora.expert_rank=auto to train them too.")
            return
        if get_optimizer_spec(self.config.optimizer.name).mixes_rows:
            problem = "would treat all expert adapters in a layer as one matrix."
            remedy = "Set optimizer=adamw, or lora.expert_rank=0."
            raise ConfigError(f"optimizer={self.config.optimizer.name}", problem, remedy)
        rank = layers[0].r[model.active_adapter]
        logger.info("Each expert gets adapters of rank %d. Serve the exported model, not the adapter.", rank)
