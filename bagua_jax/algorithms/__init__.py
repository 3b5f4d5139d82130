"""The algorithms, one per file. Each is an optax transform built from primitives.

Common choices are :func:`bytegrad`, :func:`compressed_mean` and :func:`powersgd` to
compress gradients, :func:`diloco` and :func:`local_sgd` to take local steps, and
:func:`decentralized` to gossip. See :doc:`/docs/choose` for the one that suits your
network. ``REGISTRY`` lists all of them by name.
"""

from bagua_jax._internal.old_versions import layouts as _layouts
from bagua_jax.algorithms.acco import acco as acco
from bagua_jax.algorithms.adasum import adasum as adasum
from bagua_jax.algorithms.async_model_average import (
    async_model_average as async_model_average,
)
from bagua_jax.algorithms.bytegrad import bytegrad as bytegrad
from bagua_jax.algorithms.choco_sgd import choco_sgd as choco_sgd
from bagua_jax.algorithms.cocktail_sgd import cocktail_sgd as cocktail_sgd
from bagua_jax.algorithms.compressed_mean import compressed_mean as compressed_mean
from bagua_jax.algorithms.compressed_sgd import compressed_sgd as compressed_sgd
from bagua_jax.algorithms.compressed_sgd import ef_sgd as ef_sgd
from bagua_jax.algorithms.d2 import d2 as d2
from bagua_jax.algorithms.decentralized import decentralized as decentralized
from bagua_jax.algorithms.deep_squeeze import deep_squeeze as deep_squeeze
from bagua_jax.algorithms.delayed_choco import delayed_choco as delayed_choco
from bagua_jax.algorithms.delayed_gradients import (
    delayed_gradients as delayed_gradients,
)
from bagua_jax.algorithms.demo import demo as demo
from bagua_jax.algorithms.des_loc import des_loc as des_loc
from bagua_jax.algorithms.dgc import dgc as dgc
from bagua_jax.algorithms.diana import diana as diana
from bagua_jax.algorithms.diloco import diloco as diloco
from bagua_jax.algorithms.dion import dion as dion
from bagua_jax.algorithms.distributed_lion import distributed_lion as distributed_lion
from bagua_jax.algorithms.eager_diloco import eager_diloco as eager_diloco
from bagua_jax.algorithms.ecd_psgd import ecd_psgd as ecd_psgd
from bagua_jax.algorithms.edit import edit as edit
from bagua_jax.algorithms.ef21 import ef21 as ef21
from bagua_jax.algorithms.ef21_sgdm import ef21_sgdm as ef21_sgdm
from bagua_jax.algorithms.exact_diffusion import exact_diffusion as exact_diffusion
from bagua_jax.algorithms.fedavg import fedadam as fedadam
from bagua_jax.algorithms.fedavg import fedavg as fedavg
from bagua_jax.algorithms.fedavg import fedavgm as fedavgm
from bagua_jax.algorithms.fedavg import fedyogi as fedyogi
from bagua_jax.algorithms.fedbuff import fedasync as fedasync
from bagua_jax.algorithms.fedbuff import fedbuff as fedbuff
from bagua_jax.algorithms.fedprox import fedprox as fedprox
from bagua_jax.algorithms.gradient_allreduce import (
    gradient_allreduce as gradient_allreduce,
)
from bagua_jax.algorithms.gradient_tracking import (
    gradient_tracking as gradient_tracking,
)
from bagua_jax.algorithms.hierarchical_averaging import (
    hierarchical_averaging as hierarchical_averaging,
)
from bagua_jax.algorithms.local_only import local_only as local_only
from bagua_jax.algorithms.local_sgd import local_sgd as local_sgd
from bagua_jax.algorithms.low_precision_decentralized import (
    low_precision_decentralized as low_precision_decentralized,
)
from bagua_jax.algorithms.marina import marina as marina
from bagua_jax.algorithms.moniqua import moniqua as moniqua
from bagua_jax.algorithms.noloco import noloco as noloco
from bagua_jax.algorithms.one_bit_adam import one_bit_adam as one_bit_adam
from bagua_jax.algorithms.one_bit_lamb import one_bit_lamb as one_bit_lamb
from bagua_jax.algorithms.orth_dion import orth_dion as orth_dion
from bagua_jax.algorithms.overlapped_push import overlapped_push as overlapped_push
from bagua_jax.algorithms.powersgd import powersgd as powersgd
from bagua_jax.algorithms.qadam import qadam as qadam
from bagua_jax.algorithms.quantized_gossip import quantized_gossip as quantized_gossip
from bagua_jax.algorithms.quasi_global_momentum import (
    quasi_global_momentum as quasi_global_momentum,
)
from bagua_jax.algorithms.relay_sgd import relay_sgd as relay_sgd
from bagua_jax.algorithms.scaffnew import scaffnew as scaffnew
from bagua_jax.algorithms.scaffold import scaffold as scaffold
from bagua_jax.algorithms.signum import signum as signum
from bagua_jax.algorithms.slowmo import slowmo as slowmo
from bagua_jax.algorithms.sparse_loco import sparse_loco as sparse_loco
from bagua_jax.algorithms.sparta import sparta as sparta
from bagua_jax.algorithms.stochastic_gradient_push import (
    stochastic_gradient_push as stochastic_gradient_push,
)
from bagua_jax.algorithms.streaming_diloco import streaming_diloco as streaming_diloco
from bagua_jax.algorithms.zero_one_adam import zero_one_adam as zero_one_adam
from bagua_jax.entries import REGISTRY as REGISTRY
from bagua_jax.entries import Contract as Contract
from bagua_jax.entries import Entry as Entry
from bagua_jax.entries import Example as Example
from bagua_jax.entries import Late as Late
from bagua_jax.error_feedback import Memory as Memory

_layouts.let_pickles_load()
