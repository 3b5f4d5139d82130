"""A config's mistakes come in one message, before anything is trained or written."""

import errno
import os
import pickle
import re
from pathlib import Path

import jax
import optax
import pytest

from bagua_jax import compressors, experiments
from bagua_jax._internal.system import redaction
from bagua_jax.compressors import Compressor
from bagua_jax.entries import REGISTRY, algorithm
from bagua_jax.experiments import _config as config
from bagua_jax.experiments import tasks
from bagua_jax.experiments._advice.catalog import manual
from bagua_jax.experiments._cli.shared.config_flags import further_mistakes
from bagua_jax.experiments._config import ConfigError
from bagua_jax.experiments._config import secrets as _secrets
from bagua_jax.experiments._config.files import parse_checked
from bagua_jax.experiments._config.strict_yaml import read_call_text
from bagua_jax.experiments._setup import catalog

pytestmark = pytest.mark.quick

BASE = {"experiment": "e", "task": "quadratic", "algorithms": ["bytegrad"]}
ENTRIES = [
    "marina",
    {"name": "diloco", "compressor": "topq(0.1)"},
    {"name": "local_sgd", "local_step": 4},
    "bytegard",
    "gradient_allreduce",
]
OF_ENTRIES = [
    "marina.compressor: is missing",
    "marina.probability: is missing",
    "diloco.local_steps: is missing",
    "did you mean 'topk'",
    "did you mean 'local_steps'",
    "did you mean 'bytegrad'",
]


def refused(lab, command, *flags, **fields) -> str:
    path = lab.config(output=str(lab.root / "runs"), where="simulate", **fields)
    status, _, err = lab.main(command, path, *flags)
    assert status == 2 and not (lab.root / "runs").exists()
    return err


@pytest.mark.parametrize("flags", [(), ("--check",)])
def test_all_entries_the_optimizer_and_the_task_are_named(lab, flags):
    fields = {"algorithms": ENTRIES, "optimizer": "adamm", "task": "digitz"}
    err = refused(lab, "run", *flags, **fields)
    words = [*OF_ENTRIES, "did you mean 'adam", "did you mean 'digits'"]
    assert "8 mistakes" in err and all(x in err for x in words), err


def test_wrong_fields_have_their_lines_and_hide_no_entry(lab):
    fields = {"stpes": 5, "batch_size": 0, "seed": "x", "on_nan": "go", "per_node": 3}
    err = refused(lab, "run", algorithms=[*ENTRIES, 7], **fields)
    assert "12 mistakes" in err and all(x in err for x in OF_ENTRIES), err
    lines = (lab.root / "config.yaml").read_text().splitlines()
    for name in fields:
        (line,) = re.findall(rf"line (\d+): {name}\b", err)
        assert lines[int(line) - 1].startswith(name)


def test_the_default_of_a_wrong_field_causes_no_further_mistake():
    with pytest.raises(ConfigError, match=r"^workers: must be a whole number"):
        config.parse_experiment(BASE | {"workers": "nine", "per_node": 3})


# In each of these, the other fields and the entries need most of the fields.
VALID = {
    "clients": {
        "workers": 5000,
        "participation": 50,
        "local_epochs": 1,
        "rounds": 3,
        "client_optimizer": "reset",
        "algorithms": ["fedavg", "scaffold"],
    },
    "graph": {
        "workers": 18,
        "per_node": 2,
        "where": "devices",
        "placement": ",".join(map(str, range(18))),
        "algorithms": [{"name": "decentralized", "topology": "torus(shape=[3, 3])"}],
    },
    "clock": {
        "seconds": 2,
        "eval_every": 0.5,
        "step_seconds": 1,
        "local_epochs": 1,
        "workers": 12,
        "algorithms": [{"name": "fedavg", "wait": {"first": 10}}],
    },
    "optimizer": {
        "optimizer": "adamw",
        "task": "logistic",
        "sharding": "label",
        "seed": 1,
        "algorithms": [
            {"name": "bytegrad", "optimizer": {"b1": 0.5}},
            {"name": "local_sgd", "local_steps": "ceil(L/mu)"},
        ],
    },
    "grid": {
        "sweep": {"algorithms.diloco.local_steps": [2, 4]},
        "global_batch_size": 64,
        "accumulate": 2,
        "algorithms": ["diloco"],
    },
}


@pytest.mark.parametrize("mistake", ["value", "name"])
@pytest.mark.parametrize("name", VALID)
def test_one_mistake_in_any_field_is_the_only_one_named(name, mistake):
    valid = BASE | VALID[name]
    config.parse_experiment(valid)
    for field in valid.keys() - {"sweep"} if mistake == "value" else valid:
        others = {key: x for key, x in valid.items() if key != field}
        wrong = {field: [[]]} if mistake == "value" else {field + "x": valid[field]}
        with pytest.raises(ConfigError) as refusal:
            parse_checked(others | wrong, further_mistakes)
        assert str(refusal.value).startswith(field), str(refusal.value)


@pytest.mark.parametrize("tasks", [["logistic", "quadratic"], "logistic, quadratic"])
def test_a_swept_task_needs_no_other(lab, tasks):
    fields = {"experiment": "e", "steps": 1, "algorithms": ["bytegrad"], "workers": 2}
    assert (
        config.parse_experiment(fields | {"sweep": {"task": tasks}}).task == "logistic"
    )
    with pytest.raises(ConfigError, match=r"^algorithms: unknown algorithm"):
        experiments.run(fields, algorithms=["bytegard"], sweep={"task": tasks})


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp1252", "utf-8-sig"])
def test_a_config_is_read_or_its_encoding_is_named(tmp_path, encoding):
    path = tmp_path / "mine.yaml"
    text = "# Zürich\r\nexperiment: e\r\ntask: digits\r\nalgorithms: [bytegrad]\r\n"
    path.write_bytes(text.encode(encoding))
    if encoding == "utf-8-sig":
        assert config.load(path).experiment == "e"
    else:
        with pytest.raises(experiments.ConfigError, match=r"Save it as UTF-8\.$"):
            config.load(path)


def test_a_report_in_a_read_only_folder_names_a_flag_that_works(lab, monkeypatch):
    assert lab.run(where="simulate", steps=1)[0] == 0
    top = lab.folder().parent
    write_text = Path.write_text

    def read_only(path, *args, **kwargs):
        if path.is_relative_to(top):
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), str(path))
        return write_text(path, *args, **kwargs)

    monkeypatch.setattr(Path, "write_text", read_only)
    status, _, err = lab.main("report", str(top))
    assert status == 1 and "--html FILE" in err and "Errno" not in err
    assert lab.main("report", str(top), "--html", str(lab.root / "a.html"))[0] == 0


def too_large():
    return tasks.load("quadratic")._replace(
        init=lambda key: {"a": jax.random.normal(key, (2**24, 2**24))},
        loss=lambda x, batch: x["a"][0, 0] * batch["target"].mean(),
        evaluate=lambda x, test: {"loss": x["a"][0, 0]},
    )


def test_a_model_that_exceeds_the_memory_ends_its_run(lab):
    status, _, err = lab.run(task=f"{__name__}:too_large", where="simulate")
    assert status == 1 and "needs more memory" in err


def test_every_default_is_listed_as_a_config_writes_it():
    for name in REGISTRY:
        for parameter in catalog.parameters(name).values():
            if isinstance(default := parameter.default, Compressor):
                assert manual._format_default(default) == default.facts.name


def test_a_sweep_names_all_entries_and_values(lab):
    grid = "participation=0.5,1", "algorithms.dgc.ratio=0.5"
    err = refused(lab, "sweep", "--grid", *grid, algorithms=["marina", "diloco", "dgc"])
    for words in "1 is one client", "marina.probability", "diloco.local_steps":
        assert words in err


def test_what_only_the_task_shows_comes_in_the_same_message(lab):
    fields = {"participation": 2, "optimizer": "schedule_free_sgd(0.1)"}
    err = refused(
        lab, "run", algorithms=["local_sgd(local_steps=2)", "diloco"], **fields
    )
    assert "keeps a second model" in err and "diloco.local_steps: is missing" in err


def test_python_gets_the_same_message_and_no_limit_cuts_a_mistake(lab):
    entries = [{"name": "marina", "label": f"m{i}"} for i in range(30)]
    with pytest.raises(ConfigError, match="61 mistakes") as caught:
        experiments.run(BASE | {"algorithms": entries, "steps": 0})
    assert str(pickle.loads(pickle.dumps(caught.value))) == str(caught.value)
    assert refused(lab, "run", algorithms=entries).count("is missing") == 60


def test_a_schedule_that_a_method_would_not_get_is_refused(monkeypatch):
    def scheduled(*, axis_name, schedule=None):
        return catalog.entry("gradient_allreduce").factory(axis_name=axis_name)

    before = dict(REGISTRY)
    algorithm("gradient")(scheduled)
    (key,) = REGISTRY.keys() - before.keys()
    monkeypatch.setitem(REGISTRY, "scheduled", REGISTRY.pop(key))
    fields = BASE | {"optimizer": "sgd(cosine(0.1))"}
    with pytest.raises(ConfigError, match=r"takes=.*`schedule: null`"):
        catalog.resolve(config.parse_experiment(fields | {"algorithms": ["scheduled"]}))
    stated = {"name": "scheduled", "schedule": None}
    catalog.resolve(config.parse_experiment(fields | {"algorithms": [stated]}))


def test_a_no_break_space_is_a_space_outside_of_quotes():
    text = "a: 1\nb:\n  - f(1, c=2)\n  - {d: e}\n"
    for space in "\xa0", "\u202f", "\u200b ":
        assert config.read_yaml(text.replace(" ", space)) == config.read_yaml(text)
    assert config.read_yaml("path:\xa0'a\xa0b'") == {"path": "a\xa0b"}


@pytest.mark.parametrize("name", ["a\u3000b.csv", "10.30\u202fAM.csv"])
def test_the_name_of_a_file_keeps_its_spaces(name):
    task = config.read_yaml(f"task:\xa0table(path={name},\xa0label=y)")["task"]
    assert read_call_text(task) == ("table", {"path": name, "label": "y"})


# --- passwords ---

SECRETS = [
    'source="postgresql://ada:SECRET@db.invalid/flowers"',
    "password=SECRET",
    'db_password="SECRET"',
    'dsn="host=db.invalid password=SECRET"',
    'login={"password": "SECRET"}',
    "login={password: SECRET}",
    "token=SECRET",
    "api_key=SECRET",
    "hub_token=SECRET",
    "githubToken=SECRET",
    "db_pass=SECRET",
    'dsn="PGPASSWORD=SECRET"',
    'headers={"X-Api-Key": "SECRET"}',
    'url="https://db.invalid/a?page=2&access_token=SECRET"',
    "auth=[ada, SECRET]",
    'basic_auth=["ada", "SECRET"]',
    'credentials="ada:SECRET"',
    'login="ada:SECRET"',
    "creds=SECRET",
    "pw=SECRET",
    "password_db=SECRET",
    "secret_value=SECRET",
    "comet_token=SECRET",
]


@pytest.mark.parametrize("argument", SECRETS)
def test_a_password_is_refused_before_the_task_gets_it(lab, argument):
    task = f"absent:task({argument})"
    written = task.replace("SECRET", "made-up-word")
    err = refused(lab, "run", task=written)
    assert "${NAME}" in err and "made-up" not in err and "absent" not in err
    assert "made-up" not in redaction.without_passwords({"task": written})["task"]
    assert not redaction.has_password(task.replace("SECRET", "${A_VARIABLE}"))


@pytest.mark.parametrize(
    "argument",
    [
        'pad_token="<|endoftext|>"',
        "tokenizer=openai-community/gpt2",
        "password=None",
        "password_file=secrets/db.txt",
        "sort_key=created_at",
        "key=label",
        "text_key=instruction_and_response_v2",
        "pad_token=endoftext",
        "decoder_start_token=beginning",
        'think_token="<|start_of_thought|>"',
        "token_embedding=sinusoidal",
        "max_tokens=1000000000",
        "low_pass=butterworth",
        "max_token=10000000",
        "class_token=learnable",
        "pooling_token=first_and_last",
        "pw=0.5",
        "auth=basic",
        "use_auth=always",
        "login=ada",
        "password_column=hashes",
        "credentials=keys/service_account.json",
        "revision=0123456789abcdef0123456789abcdef01234567",
        "model=sk-learn-gradient-boosted-trees",
        'url="postgresql://ada@db.invalid:5432/a?key=id"',
        'path="abfss://container@account.invalid/a"',
    ],
)
def test_similar_arguments_are_no_passwords(argument):
    assert not redaction.has_password(f"mine:task({argument})")


def with_a_login(
    fails, password=0, token=0, key=0, pw=0, auth=0, credentials=0, options=0
):
    """Make a task that shows its login, in an error or in its title."""
    given = password or token or key or pw or auth or credentials or options
    if fails:
        raise ValueError(f"the server has rejected {given}")
    return tasks.load("quadratic")._replace(title=f"data of {given}")


@pytest.mark.parametrize("value", ["madeup", "a1b", "made up/2"])
@pytest.mark.parametrize(
    "argument",
    [
        "password=${X}",
        "token=${X}",
        "key=${X}",
        "pw=${X}",
        'auth=[ada, "${X}"]',
        'credentials="ada:${X}"',
        'options={password: "${X}"}',
    ],
)
def test_a_variable_that_fills_a_credential_is_hidden(argument, value, monkeypatch):
    monkeypatch.setattr(redaction, "_from_variables", set())
    monkeypatch.setenv("X", value)
    call = f"{__name__}:with_a_login(fails=FAILS, {argument})"
    assert not redaction.has_password(call)
    title = tasks.load(call.replace("FAILS", "false")).title
    with pytest.raises(config.ConfigError, match="rejected") as error:
        tasks.load(call.replace("FAILS", "true"))
    for text in title, str(error.value):
        assert "***" in text and value not in text


GENERATED = "madeUp0" * 5


@pytest.mark.parametrize(
    "argument",
    [
        *(
            f"{x}={GENERATED}"
            for x in "key openai_key token_hf pass auth creds".split()
        ),
        "comet_key=00000000-0000-4000-8000-000000000000",
        f"hf_{GENERATED}",
        f"login=ghp_{GENERATED}",
        f'header="Bearer {GENERATED}"',
    ],
)
def test_a_generated_value_is_a_credential_under_more_names(argument):
    task = f"mine:task({argument}, n=2)"
    assert redaction.has_password(task)
    assert not re.search("madeUp|0000", redaction.hide(task))
    assert redaction.hide(task).endswith(", n=2)")


def sgd_with_a_token(learning_rate, hub_token: str):
    assert hub_token == GENERATED
    return optax.sgd(learning_rate)


def codec_with_a_token(hub_token: str):
    assert hub_token == GENERATED
    return compressors.topk(0.5)


def task_with_a_token(hub_token: str):
    assert hub_token == GENERATED
    return tasks.load("quadratic")._replace(title=f"rows for {hub_token}")


def places_of(token):
    """Return the fields that give a token to a user's function, for each place."""
    task = f"{__name__}:task_with_a_token(hub_token={token})"
    codec = f"{__name__}:codec_with_a_token(hub_token={token})"
    optimizer = {"name": f"{__name__}:sgd_with_a_token", "hub_token": token}
    return {
        "task": {"task": task},
        "optimizer": {"optimizer": optimizer},
        "entry": {"algorithms": [{"name": "bytegrad", "optimizer": optimizer}]},
        "compressor": {"algorithms": [{"name": "ef21", "compressor": codec}]},
        "sweep": {"sweep": {"task": [task, "quadratic"]}},
    }


@pytest.mark.release_except("optimizer")
@pytest.mark.parametrize("place", places_of(""))
def test_no_file_gets_a_token_from_any_place_of_a_config(lab, place, monkeypatch):
    monkeypatch.setenv("MY_TOKEN", GENERATED)
    output = lab.root / "runs"
    for token, expected in (GENERATED, 2), ("${MY_TOKEN}", 0):
        fields = {"where": "simulate", "steps": 2, "output": str(output)}
        config = lab.config(**fields, **places_of(token)[place])
        status, out, err = lab.main("sweep" if place == "sweep" else "run", config)
        assert status == expected, err
        assert "madeUp" not in out + err and "mistakes" not in err
        for path in output.rglob("*"):
            assert "madeUp" not in path.name
            assert path.is_dir() or b"madeUp" not in path.read_bytes(), path


def from_a_database(source: str, password: str):
    return tasks.load("quadratic")._replace(title=f"rows of {source}")


@pytest.mark.release
def test_nothing_that_is_made_from_a_stored_run_shows_its_password(lab, monkeypatch):
    source = '"db://ada:made-up-1@db.invalid"'
    task = f"{__name__}:from_a_database({source}, password=made-up-2)"
    with monkeypatch.context() as patch:  # as earlier versions have stored it
        patch.setattr(_secrets, "refuse", lambda config: None)
        patch.setattr("sys.argv", ["bagua-jax", "--task.password", "made-up-2"])
        assert lab.run(task=task, where="simulate", steps=2)[0] == 0
    top = lab.folder().parent
    assert "made-up" in (lab.folder() / "config.yaml").read_text()
    said = (
        lab.main("report", str(top)),
        lab.main("compare", str(top), "--table", str(top / "a.csv")),
    )
    assert [status for status, *_ in said] == [0, 0]
    runs = experiments.load(top)
    texts = [str(said), experiments.frame(runs).to_csv()]
    texts += [
        (top / x).read_text("utf-8") for x in ("report.html", "results.json", "a.csv")
    ]
    assert not any("made-up" in text for text in texts)
    assert runs[0].model() is not None
