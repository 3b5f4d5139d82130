"""`audit` with a cluster on MaxText's own step: plain against 8 bits, predicted.

    python3.12 -m benchmarks.trainers.on_a_cluster [--layout fsdp] [--network ib100]

A decoder of 1.3 billion parameters is traced on as many CPU devices as the cluster has
GPUs; no array is made. It uses the environment of `make trainers`, and installs XLA's
compiler for GPUs next to it (0.7 GB).

    hybrid  FSDP inside a node, and replicas between the nodes
    fsdp    FSDP over all GPUs, MaxText's default; weights cross with 8 bits, too
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.trainers import child
from benchmarks.trainers.__main__ import HERE, ROOT, install

RESULTS = HERE.parent / "results" / "maxtext_on_a_cluster.json"
MODEL = {
    "base_emb_dim": 2048,
    "base_mlp_dim": 5632,
    "base_num_decoder_layers": 24,
    "base_num_query_heads": 16,
    "base_num_kv_heads": 16,
    "head_dim": 128,
    "max_target_length": 2048,
    "per_device_batch_size": 4,
    "dataset_type": "synthetic",
    "attention": "dot_product",  # XLA's cost model has no times for cuDNN's kernels
    "hardware": "cpu",
    "enable_checkpointing": False,
}


def trace(layout: str, nodes: int, per_node: int, folder: str) -> list:
    """Trace MaxText's step as its `train_compile` does: unchanged, and with 8 bits."""
    import jax
    import maxtext
    from maxtext.configs import pyconfig
    from maxtext.trainers.pre_train import train_compile as aot

    import bagua_jax
    from bagua_jax.compressors import blockwise
    from benchmarks.trainers import in_maxtext
    from benchmarks.trainers.edits import edited

    replicas = nodes if layout == "hybrid" else 1
    settings = MODEL | in_maxtext.OFFLINE | {"base_output_directory": folder}
    settings |= {"run_name": "run", "ici_data_parallelism": replicas}
    settings["ici_fsdp_parallelism"] = nodes * per_node // replicas
    base = Path(maxtext.__file__).parent / "configs" / "base.yml"
    config = pyconfig.initialize(
        ["", str(base), *(f"{k}={v}" for k, v in settings.items())]
    )
    jax.config.update("jax_default_prng_impl", config.prng_impl)
    devices = aot.maxtext_utils.create_device_mesh(config)
    mesh = jax.sharding.Mesh(devices, config.mesh_axes)
    args, _, kept, _, model = aot.get_shaped_inputs(mesh, config)
    params, kept = aot.sharding.maybe_update_params_sharding_with_opt(config, kept)
    rows = aot.sharding.get_input_data_sharding(config, mesh)

    def traced():
        step, ins, outs, static, donated = (
            aot.maxtext_utils.get_functional_train_with_signature(
                aot.train.train_step, rows, kept, model, config, params
            )
        )
        options = {"static_argnums": static, "donate_argnums": donated}
        with jax.set_mesh(mesh), aot.axis_rules(config.logical_axis_rules):
            step = jax.jit(step, in_shardings=ins, out_shardings=outs, **options)
            return step.trace(*args)

    edit = in_maxtext.Edit(
        aot.train,
        "train_step",
        "jax.value_and_grad(diff_wrapper, argnums=(0, 1), has_aux=True)",
        "bagua_jax.value_and_grad(diff_wrapper, workers, argnums=(0, 1), has_aux=True, "
        "batch=data, exchange=codec, shardings=(params_shardings, custom_params)"
        + ", gather_weights=codec" * (layout == "fsdp")
        + ")",
    )
    names = {"bagua_jax": bagua_jax, "codec": blockwise(8, 128)}
    if layout == "hybrid":
        names["workers"] = bagua_jax.Workers.on(mesh, "data")
    else:
        names["workers"] = bagua_jax.Workers.on(mesh, "fsdp", nodes=nodes)
    plain = traced()
    with edited([edit], names):
        return [plain, traced()]


def work(args: argparse.Namespace) -> None:
    """Print the report and store it, inside MaxText's environment."""
    sys.addaudithook(child.refuse_network)
    import jax

    import bagua_jax

    cluster = bagua_jax.planning.Cluster.parse(args.cluster)
    jax.config.update("jax_num_cpu_devices", cluster.num_devices)
    with tempfile.TemporaryDirectory() as folder:
        steps = trace(args.layout, cluster.num_nodes, cluster.per_node, folder)
    report = bagua_jax.audit(
        *steps, cluster=cluster, network=args.network, ports=args.ports
    )
    name = f"{args.layout}, {cluster.text}, {args.ports} x {args.network}"
    print(f"\nMaxText, {name}, jax {jax.__version__}\n\n{report}")
    found = json.loads(args.output.read_text()) if args.output.exists() else {}
    found[name] = {"jax": jax.__version__, "audit": str(report).splitlines()}
    args.output.write_text(json.dumps(found, indent=1) + "\n")


def compiler(environments: Path, python: Path) -> Path:
    """Return a folder with the compiler for MaxText's version of jax."""
    pins = (HERE / "requirements" / "maxtext.txt").read_text()
    (version,) = re.findall(r"^jaxlib==(\S+)", pins, re.M)
    home = environments.resolve() / f"compiler-{version}"
    if not (home / "installed.txt").exists():
        print(f"Installing XLA's compiler for GPUs into {home}.", flush=True)
        wanted = [
            f"jax-cuda13-plugin=={version}",
            "nvidia-cuda-nvcc>=13,<14",
            "platformdirs",
        ]
        pip = [python, "-m", "pip", "install", "--quiet", "--upgrade", "--target", home]
        if subprocess.run([*pip, *wanted]).returncode:
            sys.exit(
                f"trainers: pip could not install {wanted}; see its message above."
            )
        (home / "installed.txt").write_text("\n".join(wanted))
    return home


def main() -> int:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.trainers.on_a_cluster",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--layout", choices=["hybrid", "fsdp"], default="hybrid")
    add("--cluster", default="4x8:h100")
    add("--network", default="ib100", help="a preset or a file")
    add("--ports", type=int, default=1, help="network cards per node")
    add("--environments", type=Path, default=ROOT / ".venv-trainers", metavar="FOLDER")
    add("--output", type=Path, default=RESULTS)
    add("--work", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.work:
        work(args)
        return 0
    python = install("maxtext", args.environments)
    paths = os.pathsep.join(map(str, [ROOT, compiler(args.environments, python)]))
    command = [
        python,
        "-m",
        "benchmarks.trainers.on_a_cluster",
        "--work",
        *sys.argv[1:],
    ]
    settings = child.OFFLINE | {"PYTHONPATH": paths}
    return subprocess.run(command, env=os.environ | settings).returncode


if __name__ == "__main__":
    sys.exit(main())
