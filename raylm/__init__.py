"""raylm: fine-tune, evaluate and serve large language models in one Ray-native system (docs/python.md).

Each function mirrors the command of the same name. The public names are listed in __init__.pyi and load on first use.
Heavy packages load only once a function has validated its configuration.
"""

import logging

import lazy_loader

from raylm.console.log_setup import set_up_logging
from raylm.models.versions import turn_off_hub_kernels
from raylm.utils.log_level import is_verbose

turn_off_hub_kernels()
if is_verbose():  # this import is the one step that all of raylm's tasks, actors and replicas share
    set_up_logging()
# PEFT imports bitsandbytes. On CPUs, 0.50 warns of a missing package that only speeds up 4-bit inference. Remove this
# once its import is quiet.
logging.getLogger("bitsandbytes.backends.cpu.ops").setLevel(logging.ERROR)

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
