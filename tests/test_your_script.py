"""Apply the edits of docs/your_script.md, as printed, for every cell of its table."""

import functools
import re
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
import pytest
from pages import Page, patched

import bagua_jax
from bagua_jax import algorithms, compressors, saving

PAGE = Page("docs/your_script.md")
# The block of an edit has the name of its section.
EDITS = {block.name: block.text for block in PAGE.of("diff")}
EDITS["spread-an-optimizer"] = Page("docs/chains.md").code("spread-an-optimizer")
LINKS = dict(re.findall(r"^\[(.+)\]: \S*#(.+)", PAGE.text, re.M))
LOOPS = "pmap", "shard_map", "jit"
EQUAL_ON_ALL_WORKERS = "bytegrad", "compressed_mean", "qadam"


def cells() -> dict[str, tuple[str, list[str], str]]:
    """Return the loop, the edits and the algorithm for each row and kind of step."""
    found = {}
    row = r"^\| [^|]+ \| `(.+?)` \| \[(.+)\] \| \[(.+)\] \|$"
    for algorithm, per_worker, jitted in re.findall(row, PAGE.text, re.M):
        name = algorithm.partition("(")[0]
        own_state = [] if name in EQUAL_ON_ALL_WORKERS else ["replace-shard_map"]
        edits = [LINKS[per_worker]], [LINKS[per_worker], *own_state], [LINKS[jitted]]
        for loop, names in zip(LOOPS, edits, strict=True):
            found[f"{name}-{loop}"] = loop, names, algorithm
    return found


CELLS = cells()
STEPS, RESTART = 120, 104  # both follow the warm-ups of the table

SETUP = """
tx = optax.adam(1e-3)
algorithm_state = ()
opt_state = tx.init(params)
first = params, opt_state, algorithm_state
"""
WORKER_STEP = """
def worker_step(state, batch):
    params, opt_state, algorithm_state = state
    grads = jax.grad(loss_fn)(params, batch)
    grads = jax.lax.pmean(grads, "data")
    updates, opt_state = tx.update(grads, opt_state, params)
    loss = jax.lax.pmean(loss_fn(params, batch), "data")
    return (optax.apply_updates(params, updates), opt_state, algorithm_state), loss
"""
GLOBAL_STEP = """
grad_fn = jax.value_and_grad(loss_fn)
@jax.jit
def step(state, batch):
    params, opt_state, algorithm_state = state
    loss, grads = grad_fn(params, batch)
    updates, opt_state = tx.update(grads, opt_state, params)
    return (optax.apply_updates(params, updates), opt_state, algorithm_state), loss
train_step = step
"""
SCRIPTS = {
    "pmap": SETUP + WORKER_STEP + 'step = jax.pmap(worker_step, "data")\n',
    "shard_map": SETUP
    + WORKER_STEP
    + "step = jax.jit(jax.shard_map(worker_step, mesh=mesh, **specs))\n",
    "jit": SETUP + GLOBAL_STEP,
}
# What the page says to use instead of 8 bits.
OTHER_COMPRESSORS = {
    "compressed_mean": 'cast("bfloat16")',
    "gradient_allreduce": "algorithm",
}

RNG = np.random.default_rng(0)
TRUTH = np.float32(RNG.normal(size=(64, 64)) / 8)
START = [np.float32(RNG.normal(size=s) / s[0] ** 0.5) for s in [(64, 128), (128, 64)]]


def loss_fn(params, x):
    tanh = jax.numpy.tanh
    return ((tanh(x @ params[0]) @ params[1] - tanh(x @ TRUTH)) ** 2).mean()


def rows(step: int) -> np.ndarray:
    return np.float32(np.random.default_rng(step).normal(size=(32, 64)))


class Script:
    """A plain script, with the edits of these names."""

    def __init__(self, loop: str, edits: list[str], algorithm: str, optimizer: str):
        self.loop = loop
        self.edits = edits
        program = PAGE.code("workers") + SCRIPTS[loop]
        if "use-error-feedback" in edits:  # its plain script has no `grad_fn`
            program = program.replace("grad_fn(", "jax.value_and_grad(loss_fn)(")
        for name in edits:
            if name == "take-local-steps":  # `test_your_script_nnx.py` has its loop
                program += EDITS[name].splitlines()[0].removeprefix("+ ")
            else:
                program = patched(program, EDITS[name])
        if compressor := OTHER_COMPRESSORS.get(algorithm.partition("(")[0]):
            program = re.sub(r"bagua_jax.compressors.*", compressor, program)
        program = program.replace("optax.adam(1e-3)", optimizer)

        self.mesh = jax.make_mesh((4,), ("data",), (jax.sharding.AxisType.Auto,))
        names: dict[str, Any] = {"jax": jax, "optax": optax, "bagua_jax": bagua_jax}
        names |= {"cast": compressors.cast, "topk": compressors.topk}
        name, arguments = algorithm.split("(", 1)
        names[name] = functools.partial(getattr(algorithms, name), axis_name="data")
        names["algorithm"] = eval(f"{name}({arguments}", names)
        names["specs"] = {"in_specs": (jax.P(), jax.P("data")), "out_specs": jax.P()}
        names |= {"mesh": self.mesh, "loss_fn": loss_fn}
        names["params"] = jax.tree.map(jax.numpy.array, START)
        exec(program, names)
        self.names = names
        self.step = names["step"]
        self.first = names["first"]

    def batch(self, step: int) -> Any:
        if self.loop == "pmap":
            return rows(step).reshape(4, 8, 64)
        return jax.device_put(rows(step), jax.NamedSharding(self.mesh, jax.P("data")))

    def place(self, state: Any) -> Any:
        if self.loop == "pmap":
            return jax.pmap(lambda _: state)(np.zeros(4))
        return state

    def train(self, state: Any, begin: int, end: int) -> Any:
        for i in range(begin, end):
            state, _ = jax.block_until_ready(self.step(state, self.batch(i)))
        return state

    def mean(self, state: Any) -> Any:
        if self.loop == "pmap":
            return bagua_jax.unreplicate(state)
        if "replace-shard_map" in self.edits:
            return self.step.loop.average(state)
        return self.step.average(state) if "take-local-steps" in self.edits else state

    def test_loss(self, state: Any) -> float:
        return float(loss_fn(jax.device_get(self.mean(state)[0]), rows(999)))

    def save(self, state: Any, folder: Path) -> None:
        if "take-local-steps" in self.edits:
            with pytest.importorskip(
                "orbax.checkpoint"
            ).StandardCheckpointer() as saver:
                saver.save(folder / "state", state)
        else:
            arrays: dict[str, Any] = saving.to_arrays(self.mean(state))
            np.savez(folder / "state.npz", **arrays)

    def restore(self, folder: Path) -> Any:
        if "take-local-steps" in self.edits:
            self.step.init(self.first, self.batch(0))
            with pytest.importorskip(
                "orbax.checkpoint"
            ).StandardCheckpointer() as saver:
                return saver.restore(folder / "state", self.step.abstract())
        with np.load(folder / "state.npz") as arrays:
            return self.place(saving.from_arrays(dict(arrays), like=self.first))

    def count(self, state: Any) -> float:
        compiled = self.step.lower(state, self.batch(0)).compile()
        return bagua_jax.wire.count(compiled).bytes_per_worker

    def check(self, old: "Script", capsys) -> str:
        """Run the page's check against the unedited script; return what it prints."""
        names = {"bagua_jax": bagua_jax, "batch": self.batch(0)}
        names |= {"old_step": old.step, "old_state": old.place(old.first)}
        names |= {"new_step": self.step, "new_state": self.place(self.first)}
        exec(PAGE.code("check"), names)
        return capsys.readouterr().out


class Outcome(NamedTuple):
    loss: float
    sent: float


@functools.cache
def unedited(optimizer: str, steps: int) -> Outcome:
    script = Script("jit", [], "gradient_allreduce()", optimizer)
    state = script.train(script.first, 0, steps)
    return Outcome(script.test_loss(state), script.count(state))


def test_the_table_has_thirty_cells_and_uses_every_edit():
    used = {x for _, edits, _ in CELLS.values() for x in edits}
    assert len(CELLS) == 30 and used == EDITS.keys()


@pytest.mark.release
@pytest.mark.parametrize("name", CELLS)
def test_a_cell_trains_restarts_and_sends_less(name, tmp_path):
    adam = "optax.adam(1e-3)"
    script = Script(*CELLS[name], adam)
    state = script.train(script.place(script.first), 0, RESTART)
    script.save(state, tmp_path)
    state = script.train(state, RESTART, STEPS)
    loss, plain = script.test_loss(state), unedited(adam, STEPS)
    assert loss < 0.6 * float(loss_fn(START, rows(999)))
    assert 0 < script.count(state) < 0.7 * plain.sent

    again = Script(*CELLS[name], adam)
    state = again.train(again.restore(tmp_path), RESTART, STEPS)
    # A restart from the devices' mean is close, but not exact: 1.2% with top-k.
    assert again.test_loss(state) == pytest.approx(loss, rel=0.02)


@pytest.mark.release
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize(
    ("row", "exact"),
    [("powersgd", "gradient_allreduce()"), ("local_sgd", "local_sgd(local_steps=1)")],
)
def test_an_exact_algorithm_gives_the_unedited_loss(row, exact, loop):
    _, edits, _ = CELLS[f"{row}-{loop}"]
    script = Script(loop, edits, exact, "optax.sgd(0.5)")
    loss = script.test_loss(script.train(script.place(script.first), 0, 6))
    assert loss == pytest.approx(unedited("optax.sgd(0.5)", 6).loss, rel=1e-5)


EXACT = {
    "bytegrad": "gradient_allreduce()",
    "powersgd": "gradient_allreduce()",
    "local_sgd": "local_sgd(local_steps=1)",
    "qadam": "qadam(1e-3)",
}


@pytest.mark.release
@pytest.mark.parametrize("name", [x for x in CELLS if x.partition("-")[0] in EXACT])
def test_the_check_prints_the_report_of_the_page_for_each_kind_of_step(name, capsys):
    loop, edits, _ = CELLS[name]
    exact = EXACT[name.partition("-")[0]]
    optimizer = "optax.adam(1e-3)" if "qadam" in name else "optax.sgd(0.5)"
    # The unedited shard_map has four times the mean gradient.
    old_optimizer = optimizer.replace(
        "0.5", "0.5 / 4" if loop == "shard_map" else "0.5"
    )
    old = Script(loop, [], exact, old_optimizer)
    new = Script(loop, edits, exact, optimizer)
    said = new.check(old, capsys).splitlines()
    verdict, sent, _ = PAGE.output("check").splitlines()
    assert said[0].startswith(verdict.partition(", and")[0]), said
    assert said[1].startswith(sent.partition("plain")[0])
    if name == "bytegrad-pmap":
        assert said[:2] == [verdict, sent]


def test_the_check_counts_the_bytes_of_the_real_algorithm(capsys):
    new = Script(*CELLS["bytegrad-pmap"], "optax.sgd(0.5)")
    said = new.check(Script("pmap", [], EXACT["bytegrad"], "optax.sgd(0.5)"), capsys)
    assert re.search(r"^bytes per worker: plain 98,310, new .* \(0.2\dx\)", said, re.M)


def test_the_check_takes_a_step_with_its_state_in_parts():
    def make(rate):
        def step(params, count, x):
            loss, grads = jax.value_and_grad(loss_fn)(params, x)
            return optax.tree.add_scale(params, -rate, grads), count + 1, loss

        return jax.jit(step)

    for rate, verdict in (0.1, "equal"), (0.2, "different"):
        said = bagua_jax.compare(make(0.1), make(rate), (START, 0), rows(0))
        assert said.startswith(verdict), said


@pytest.mark.release
def test_with_bfloat16_eight_bits_can_be_equal_and_a_cast_saves_nothing():
    workers = bagua_jax.Workers.on(
        Script("jit", [], "bytegrad()", "optax.sgd(1)").mesh, "data"
    )
    params = [x.astype(jax.numpy.bfloat16) for x in START]
    x = jax.device_put(rows(0), jax.NamedSharding(workers.mesh, jax.P("data")))

    def report(codec):
        new = bagua_jax.value_and_grad(loss_fn, workers, exchange=codec)
        steps = map(jax.jit, (jax.value_and_grad(loss_fn), new))
        return bagua_jax.compare(*steps, params, x.astype("bfloat16"))

    assert report(compressors.blockwise(8, 128)).startswith("equal")
    sent = re.findall(r"new ([\d,]+)", report(compressors.cast("bfloat16")))[0]
    all_reduce = 1.5 * sum(x.nbytes for x in params)  # of bfloat16, on four devices
    assert int(sent.replace(",", "")) == pytest.approx(all_reduce, rel=0.01)


def test_the_unedited_shard_map_has_n_times_the_mean_gradient():
    script = Script("shard_map", [], "gradient_allreduce()", "optax.sgd(0.5 / 4)")
    loss = script.test_loss(script.train(script.first, 0, 6))
    assert loss == pytest.approx(unedited("optax.sgd(0.5)", 6).loss, rel=1e-5)
