"""Levanter's `Trainer` with a Llama, its default hooks and its own checkpoints."""

import functools
import sys
from pathlib import Path

import haliax as hax
import jax
import levanter.checkpoint
import levanter.tracker
from levanter.callbacks.watch import WatchConfig
from levanter.checkpoint import CheckpointerConfig
from levanter.distributed import DistributedConfig
from levanter.models.llama import LlamaConfig
from levanter.models.lm_model import LmExample
from levanter.optim.config import AdamConfig
from levanter.tracker.json_file import JsonFileTrackerConfig
from levanter.trainer import Trainer, TrainerConfig
from levanter.utils.mesh import MeshConfig

from benchmarks.trainers import cases
from benchmarks.trainers.cases import Exchange, Local, Run
from benchmarks.trainers.edits import Edit

MODEL = LlamaConfig(
    max_seq_len=cases.POSITIONS,
    hidden_dim=cases.WIDTH,
    intermediate_dim=cases.HIDDEN,
    num_layers=cases.LAYERS,
    num_heads=4,
    num_kv_heads=4,
)


def loss_fn(model, example, *, key=None):
    return model.compute_next_token_loss(example, key=key)


def batch(trainer: Trainer, step: int) -> LmExample:
    tokens = hax.named(cases.tokens(step), (trainer.TrainBatch, MODEL.max_Pos))
    examples = hax.vmap(LmExample.causal, trainer.TrainBatch)(tokens)
    return hax.shard(examples, trainer.compute_axis_mapping)


def train(folder: Path, steps: int, replica: int = 1, **settings) -> Run:
    config = TrainerConfig(
        id="run",
        num_train_steps=steps,
        train_batch_size=cases.ROWS,
        mesh=MeshConfig(axes={"data": -1, "replica": replica, "model": 1}),
        watch=WatchConfig(interval=1),  # by default, every tenth step logs all norms
        log_dir=folder,
        log_jaxprs=steps == cases.SAVED,  # on by default, but slow: in one run only
        log_xla_hlo=steps == cases.SAVED,
        checkpointer=CheckpointerConfig(base_path=str(folder / "checkpoints")),
        tracker=JsonFileTrackerConfig(output_path=str(folder)),
        distributed=DistributedConfig(initialize_jax_distributed=False),
        require_accelerator=False,
        **settings,
    )
    config.initialize()
    optimizer = AdamConfig(learning_rate=3e-3, warmup=0).build(100)
    vocabulary, losses = hax.Axis("vocab", cases.VOCABULARY), []
    with Trainer(config, optimizer, loss_fn) as trainer:
        trainer.add_hook(lambda info: losses.append(info.loss))
        state = trainer.initial_state(
            jax.random.PRNGKey(0),
            model_init=lambda: MODEL.build(vocabulary, key=jax.random.PRNGKey(1)),
        )
        step = trainer._jit_train_step_fn
        batches = [batch(trainer, k) for k in range(int(state.step), steps)]
        state = trainer.train(state, batches).state
        compiled = step.lower(state, (batches[0],), {}).compile()
    levanter.tracker.current_tracker().finish()
    return Run(losses[: len(batches)], compiled)  # the last hooks run twice


def gradient(*options: str, axis: str) -> Edit:
    return Edit(
        Trainer,
        "_compute_gradients_microbatched",
        "eqx.filter_value_and_grad(loss_fn, has_aux=True)",
        "bagua_jax.value_and_grad(loss_fn, "
        f'bagua_jax.Workers.on(self.device_mesh, "{axis}"), has_aux=True, '
        f"{', '.join(options)})",
    )


EXCHANGE = [
    Exchange(
        "levanter, data parallel",
        functools.partial(train, replica=4),
        [gradient("exchange=exchange", axis="replica")],
    ),
    Exchange(
        "levanter, FSDP (its default)",
        train,
        [
            gradient(
                "exchange=exchange",
                "gather_weights=exchange",
                "shardings=hax.partitioning.infer_resource_partitions("
                "model, self.parameter_axis_mapping)",
                axis="data",
            )
        ],
    ),
]

THIS = sys.modules[__name__]
LOCAL = [
    Local(
        "levanter",
        lambda *args: train(*args, replica=2),  # looks up the edited function
        [
            Edit(
                THIS,
                "train",
                "    config.initialize()\n",
                "    config.load_checkpoint = False\n    config.initialize()\n",
            ),
            Edit(
                THIS,
                "train",
                "step = trainer._jit_train_step_fn\n",
                """step = trainer.local = bagua_jax.local_training(
            trainer._jit_train_step_fn,
            diloco("replica"),
            bagua_jax.Workers.on(trainer.device_mesh, "replica"),
            params=lambda s: s.model,
            metrics="mean",
        )
        trainer.local_state = step.init(state, (batch(trainer, 0),), {})
        if path := levanter.checkpoint.discover_latest_checkpoint(
            trainer.checkpoint_path
        ):
            leaves, structure = jax.tree.flatten(trainer.local_state)
            saved = levanter.checkpoint.load_checkpoint(leaves, path)
            trainer.local_state = structure.unflatten(saved)
        state = trainer.local_state["each"]
""",
            ),
            Edit(
                Trainer,
                "train_step",
                'self._maybe_save_jaxpr("train_step", self._jit_train_step_fn, state,',
                "self.local(self.local_state,",
            ),
            Edit(
                Trainer,
                "train_step",
                "info = StepInfo(result.new_state,",
                "self.local_state = result.new_state; "
                'info = StepInfo(result.new_state["each"],',
            ),
            Edit(
                Trainer,
                "_add_default_hooks",
                "tree=info.state.saveable_state",
                "tree=jax.tree.leaves(self.local_state)",
            ),
            Edit(THIS, "train", "lower(state,", "lower(trainer.local_state,", False),
        ],
        Edit(
            Trainer,
            "train_step",
            'self._maybe_save_jaxpr("train_step", self._jit_train_step_fn, state,',
            'vars(self).setdefault("loop", Loop(self._jit_train_step_fn, '
            "lambda s: s.model, lambda out, _: (out.new_state, out.loss)))(state,",
        ),
        workers=2,
        worker_of=(0, 1, 0, 1),  # the mesh has "data" before "replica"
    )
]
