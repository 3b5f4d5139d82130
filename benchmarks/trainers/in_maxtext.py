"""MaxText's `train.main` on synthetic data, with its own logging and checkpoints."""

import functools
import json
import statistics
from pathlib import Path
from unittest import mock

import maxtext
import numpy as np
from flax import nnx
from jax.experimental import mesh_utils
from maxtext.trainers.pre_train import train as trainer
from maxtext.utils import train_utils

from benchmarks.trainers import cases
from benchmarks.trainers.cases import Exchange, Local, Run
from benchmarks.trainers.edits import Edit

TINY = {
    "base_emb_dim": cases.WIDTH,
    "base_mlp_dim": cases.HIDDEN,
    "base_num_decoder_layers": cases.LAYERS,
    "base_num_query_heads": 4,
    "base_num_kv_heads": 4,
    "head_dim": 16,
    "vocab_size": cases.VOCABULARY,
    "max_target_length": cases.POSITIONS,
    "max_prefill_predict_length": 8,
    "per_device_batch_size": cases.ROWS // cases.DEVICES,
    "learning_rate": 3e-3,
    "learning_rate_schedule_steps": 100,
    "warmup_steps_fraction": 0,
    "dataset_type": "synthetic",
    "dtype": "float32",  # XLA's CPU backend would send bfloat16 as float32 anyway
    "attention": "dot_product",
    "hardware": "cpu",
}
OFFLINE = {
    "skip_jax_distributed_system": True,
    "enable_goodput_recording": False,
    "monitor_goodput": False,
    "enable_gcp_goodput_metrics": False,
    "enable_gcp_step_deviation_metrics": False,
    "jax_cache_dir": '""',
}


def train(folder: Path, steps: int, **settings) -> Run:
    metrics = folder / f"metrics-{steps}.json"
    settings = TINY | OFFLINE | settings
    settings |= {"steps": steps, "metrics_file": metrics}
    settings |= {"base_output_directory": folder, "run_name": "run"}
    base = Path(maxtext.__file__).parent / "configs" / "base.yml"
    compiled, compile_step = [], trainer.aot_compile_step

    def keep(*args, **kwargs):
        compiled.append(compile_step(*args, **kwargs))
        return compiled[-1]

    states, train_loop = [], trainer.train_loop

    def keep_state(*args, **kwargs):
        states.append(train_loop(*args, **kwargs))
        return states[-1]

    with (
        mock.patch.object(trainer, "train_loop", keep_state),
        mock.patch.object(trainer, "aot_compile_step", keep),
        mock.patch.object(mesh_utils, "create_hybrid_device_mesh", slices_in_order),
    ):
        trainer.main(["train", str(base), *(f"{k}={v}" for k, v in settings.items())])
    rows = map(json.loads, metrics.read_text().splitlines())
    kept = states[0]["model"].get("kept") if isinstance(states[0], nnx.State) else None
    return Run([*map(mean_loss, rows)], compiled[0], kept)


def slices_in_order(inside, between, devices, **_) -> np.ndarray:
    """Build the mesh of several slices from CPU devices, which have no slices."""
    return np.reshape(devices, np.multiply(inside, between))


def mean_loss(row: dict[str, float]) -> float:
    """Return a step's loss; with DiLoCo, `learning/loss` is only the first worker's."""
    each = [x for name, x in row.items() if name.startswith("learning/loss_island_")]
    return statistics.fmean(each or [row["learning/loss"]])


def gradient(*options: str, axis: str) -> Edit:
    return Edit(
        trainer,
        "train_step",
        "jax.value_and_grad(diff_wrapper, argnums=(0, 1), has_aux=True)",
        "bagua_jax.value_and_grad(diff_wrapper, "
        f'bagua_jax.Workers.on(state.model.mesh, "{axis}"), argnums=(0, 1), '
        f"has_aux=True, {', '.join(options)})",
    )


SHARDINGS = "shardings=(params_shardings, custom_params)"
OPTIONS = "batch=data", "exchange=exchange"
FSDP = gradient(*OPTIONS, "gather_weights=exchange", SHARDINGS, axis="fsdp")
BETWEEN_SLICES = gradient(*OPTIONS, SHARDINGS, axis="data")
ACCUMULATION = Edit(
    trainer,
    "train_step",
    """loss, aux, raw_grads = gradient_accumulation_loss_and_grad(
        loss_fn,
        config,
        loss_model,
        loss_params,
        params_shardings,
        data,
        loss_rng,
    )""",
    """def total(model, data):
      loss, aux, grads = gradient_accumulation_loss_and_grad(
          loss_fn, config, model, None, params_shardings, data, None)
      return (loss, aux), grads
    (loss, aux), raw_grads = bagua_jax.exchanged(
        total, bagua_jax.Workers.on(state.model.mesh, "data"), exchange=exchange,
        batch=data, shardings=params_shardings)(loss_model, data)""",
)
BY_SHARD = [
    Edit(
        train_utils,
        "setup_train_loop",
        "    # The train state is wrapped in the TrainStateNNX module.\n",
        """    params = nnx.state(model, nnx.Param), nnx.State({})
    shardings = jax.tree.map(lambda x: x.sharding, params)
    by_shard = bagua_jax.sharded(bagua_jax.stacked(exchange, "layers"), shardings)
    workers = bagua_jax.Workers.on(mesh.abstract_mesh, "data")
    like = bagua_jax.exchange_state(by_shard, workers, params)
""",
    ),
    Edit(
        train_utils,
        "setup_train_loop",
        "      return train_state_nnx.TrainStateNNX(model, optimizer)\n",
        """      kept = bagua_jax.exchange_state(by_shard, workers, params)
      model.kept = nnx.data(
          {k: nnx.Variable(kept[k], out_sharding=like[k].sharding.spec) for k in kept})
      return train_state_nnx.TrainStateNNX(model, optimizer)
""",
    ),
    gradient(
        "batch=data",
        'exchange=bagua_jax.sharded(bagua_jax.stacked(exchange, "layers"), '
        "(params_shardings, custom_params))",
        "state=state.model.kept",
        axis="data",
    ),
    Edit(  # or the step would write the old error feedback over the new one
        trainer,
        "train_step",
        "custom_param_filter, nnx.Intermediate))",
        'custom_param_filter, nnx.Intermediate, nnx.PathContains("kept")))',
    ),
]
in_slices = functools.partial(
    train, num_slices=2, dcn_data_parallelism=2, ici_fsdp_parallelism=2
)

EXCHANGE = [
    Exchange(
        "MaxText, data parallel",
        functools.partial(train, ici_data_parallelism=4, ici_fsdp_parallelism=1),
        [gradient(*OPTIONS, axis="data")],
    ),
    Exchange("MaxText, FSDP (its default)", train, [FSDP]),
    Exchange(
        "MaxText, FSDP, explicit",
        functools.partial(train, shard_mode="explicit"),
        [FSDP],
    ),
    Exchange("MaxText, 2 slices", in_slices, [BETWEEN_SLICES], slices=2),
    Exchange(
        "MaxText, 2 slices, explicit",
        functools.partial(in_slices, shard_mode="explicit"),
        [BETWEEN_SLICES],
        slices=2,
    ),
    Exchange(
        "MaxText, 2 slices, 4 micro-batches",
        functools.partial(in_slices, gradient_accumulation_steps=4),
        [ACCUMULATION],
        slices=2,
    ),
    Exchange(
        "MaxText, 2 slices, PowerSGD",
        functools.partial(in_slices, param_scan_axis=0),
        BY_SHARD,
        keeps_state=True,
        slices=2,
        shards=2,
    ),
]

LOCAL = [
    Local(
        "MaxText",
        functools.partial(train, ici_data_parallelism=2, ici_fsdp_parallelism=2),
        [
            Edit(
                trainer,
                "train_loop",
                "  precompiled_train = False\n",
                "  p_train_step = bagua_jax.local_training(p_train_step, "
                'diloco("data"), bagua_jax.Workers.on(mesh, "data"), metrics="mean", '
                "params=lambda s: nnx.filter_state(s.model, nnx.Param))\n"
                "  precompiled_train = False\n",
            ),
            Edit(
                trainer,
                "train_loop",
                '"state": state,',
                '"state": '
                "restore_workers(config.base_output_directory, p_train_step) or state,",
            ),
            Edit(
                trainer,
                "training_loop_iteration",
                "checkpointing.maybe_save_checkpoint(checkpoint_manager, state,",
                "if step % config.checkpoint_period == 0: "
                "checkpointing.maybe_save_checkpoint(checkpoint_manager, "
                "p_train_step.average(state),",
            ),
            Edit(
                trainer,
                "train_loop",
                'state = jax_device_state["state"]',
                'state = jax_device_state["state"]; '
                "save_workers(config.base_output_directory, state); "
                "state = p_train_step.average(state)",
            ),
        ],
        Edit(
            trainer,
            "train_loop",
            '"p_train_step": p_train_step,',
            '"p_train_step": Loop(p_train_step, '
            "lambda s: nnx.filter_state(s.model, nnx.Param), "
            'lambda out, _: (out[0], out[1]["scalar"]["learning/loss"])),',
        ),
        workers=2,
        has_background=True,
        rival=functools.partial(
            train,
            enable_diloco=True,
            ici_diloco_parallelism=2,
            ici_fsdp_parallelism=2,
            diloco_sync_period=cases.LOCAL_STEPS,
            diloco_outer_lr=cases.OUTER_RATE,
            diloco_outer_momentum=cases.OUTER_MOMENTUM,
        ),
    )
]
