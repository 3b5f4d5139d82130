"""Tunix's `PeftTrainer` with LoRA on a Llama, its own logging and checkpoints."""

import functools
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import qwix
from flax import nnx
from metrax.logging import TensorboardBackend
from orbax.checkpoint import v1 as ocp
from tunix.models.llama3 import model as llama
from tunix.sft import metrics_logger, sharding_utils, utils
from tunix.sft.checkpoint_options import TunixCheckpointingOptions
from tunix.sft.peft_trainer import PeftTrainer, TrainingConfig, TrainingInput

from benchmarks.trainers import cases
from benchmarks.trainers.cases import Exchange, Local, Run
from benchmarks.trainers.edits import Edit

MODEL = llama.ModelConfig(
    num_layers=2,  # tunix does not scan over layers
    vocab_size=cases.VOCABULARY,
    embed_dim=cases.WIDTH,
    hidden_dim=cases.HIDDEN,
    num_heads=4,
    head_dim=16,
    num_kv_heads=4,
    rope_theta=10_000,
    norm_eps=1e-5,
    shd_config=llama.ShardingConfig.get_default_sharding(True),  # replicated weights
)


def model_input(x: TrainingInput) -> dict:
    return {
        "input_tokens": x.input_tokens,
        "input_mask": x.input_mask,
        "positions": utils.build_positions_from_mask(x.input_mask),
        "attention_mask": utils.make_causal_attn_mask(x.input_mask),
    }


def batch(step: int) -> TrainingInput:
    lengths = cases.POSITIONS - np.arange(cases.ROWS)[:, None]
    return TrainingInput(cases.tokens(step), np.arange(cases.POSITIONS) < lengths)


@functools.cache  # tracing takes long
@nnx.jit
def initial_model() -> nnx.Module:
    model = llama.Llama3(MODEL, rngs=nnx.Rngs(0))
    lora = qwix.LoraProvider(module_path=".*_proj", rank=8, alpha=16)
    inputs = model.get_model_input()
    return qwix.apply_lora_to_model(model, lora, **inputs, rngs=nnx.Rngs(1))


def with_adapters(mesh) -> nnx.Module:
    graph, state = nnx.split(initial_model())
    return nnx.merge(graph, cases.place(jax.tree.map(jnp.copy, state), mesh))


def train(folder: Path, steps: int) -> Run:
    logs = str(folder / "logs")
    config = TrainingConfig(
        eval_every_n_steps=100,
        max_steps=steps,
        checkpoint_root_directory=str(folder / "checkpoints"),
        checkpointing_options=TunixCheckpointingOptions(
            ocp.training.save_decision_policies.FixedIntervalPolicy(cases.SAVED)
        ),
        metrics_logging_options=metrics_logger.MetricsLoggerOptions(
            logs, backend_kwargs={"custom_backend": [lambda: TensorboardBackend(logs)]}
        ),
    )
    with cases.mesh_of(fsdp=cases.DEVICES, tp=1) as mesh:
        trainer = PeftTrainer(with_adapters(mesh), optax.adamw(3e-3), config)
        trainer.with_gen_model_input_fn(model_input)
        objects = trainer.model, trainer.optimizer, trainer.grad_accumulator
        inputs = sharding_utils.shard_input(batch(0), ("fsdp",)), jnp.array(True)
        trainer.train(map(batch, range(steps)))
        lowered = nnx.jit(trainer.create_train_step_fn()).lower(*objects, *inputs)
    losses = trainer.metrics_logger.get_metric_history("", "loss", "train")
    return Run([*map(float, losses)], lowered.compile())


EXCHANGE = [
    Exchange(
        "tunix, LoRA",
        train,
        [
            Edit(
                PeftTrainer,
                "_train_step",
                "nnx.value_and_grad(\n        diff_fn,",
                "bagua_jax.value_and_grad(\n        diff_fn, "
                "bagua_jax.Workers.on("
                'pxla.thread_resources.env.physical_mesh, "fsdp"), '
                "exchange=exchange,",
            )
        ],
    )
]

THIS = sys.modules[__name__]
CALL = "train_loss, aux, grad_norm = train_step("
LOCAL = [
    Local(
        "tunix, LoRA",
        lambda *args: train(*args),  # looks up the edited function
        [
            Edit(
                THIS,
                "train",
                "trainer.train(",
                """trainer.local = bagua_jax.local_training(
            trainer.create_train_step_fn(),
            diloco("fsdp"),
            bagua_jax.Workers.on(mesh, "fsdp"),
            params=nnx.LoRAParam,
            metrics="mean",
        )
        trainer.folder = folder
        state = trainer.local.init(objects, inputs[0], is_update_step=inputs[1])
        trainer.local_state = restore_workers(folder, trainer.local) or state
        trainer.train(""",
            ),
            Edit(
                PeftTrainer,
                "train",
                CALL,
                "self.local_state, (train_loss, aux, grad_norm) = "
                "self.local(self.local_state,",
            ),
            Edit(
                PeftTrainer,
                "train",
                "self.checkpoint_manager.save(",
                f"""if self._train_steps % {cases.SAVED} == 0:
            mean = self.local.average(self.local_state)
            nnx.update((self.model, self.optimizer), nnx.state(mean[:2]))
            save_workers(self.folder, self.local_state)
          self.checkpoint_manager.save(""",
            ),
            Edit(
                THIS,
                "train",
                "nnx.jit(trainer.create_train_step_fn()).lower(*objects, *inputs)",
                "trainer.local.lower(trainer.local_state, inputs[0], "
                "is_update_step=inputs[1])",
                False,
            ),
        ],
        Edit(
            PeftTrainer,
            "train",
            CALL,
            'train_loss, aux, grad_norm = vars(self).setdefault("loop", Loop('
            "nnx.jit(lambda s, x, is_update_step: "
            "self._train_step(*s, x, is_update_step)), "
            "lambda s: nnx.state(s, nnx.LoRAParam), "
            "lambda out, s: (s, out[0], out[1].primary_loss.denominator)))("
            "(self.model, self.optimizer, self.grad_accumulator),",
        ),
        workers=4,
    )
]
