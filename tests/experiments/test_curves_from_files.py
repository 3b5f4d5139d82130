"""Learning curves of other programs: the right value, or a message with the cause."""

import contextlib
import itertools
import json
import warnings

import numpy as np
import pytest

from bagua_jax.experiments._reports.other_logs import curves_from_files
from bagua_jax.experiments._reports.other_logs.curves_from_files import (
    read_curve,
    read_curves,
)
from bagua_jax.experiments.config.messages import RunError

pytestmark = pytest.mark.quick

TENSORBOARD = "Wall time,Step,Value\n100.0,0,0.5\n117.0,1,0.75\n"


@pytest.fixture
def file(tmp_path):
    def write(text: str, name: str = "x.csv"):
        (tmp_path / name).write_text(text)
        return tmp_path / name

    return write


@contextlib.contextmanager
def says(*parts):
    """Expect one warning for each part of a text, and no other."""
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        yield
    texts = [str(each.message) for each in said]
    assert len(texts) == len(parts), texts
    assert all(part in text for part, text in zip(parts, texts, strict=True)), texts


def ends(path) -> dict[str, dict[str, float]]:
    return {run.label: run.metrics[-1] for run in read_curves(path)}


@pytest.mark.release_except("trainLoss,trainAcc,validLoss,validAcc")
@pytest.mark.parametrize(
    "names",
    [
        "loss,accuracy,val_loss,val_accuracy",
        "loss,sparse_categorical_accuracy,val_loss,val_sparse_categorical_accuracy",
        "Loss/train,Accuracy/train,Loss/test,Accuracy/test",
        "trainLoss,trainAcc,validLoss,validAcc",
        "Training Loss,Training Accuracy,Validation Loss,Validation Accuracy (%)",
        "train_loss_step,train_acc1,eval_loss,eval_top1",
        "train - loss,train - acc,test - loss,test - acc",
        "a b - train/loss,a b - train/acc,a b - eval/loss,a b - eval/acc@1",
    ],
)
def test_training_and_validation_are_told_apart_in_any_order(names, file):
    columns = [*zip(names.split(","), ("0.05", "99", "0.7", "80"), strict=True)]
    for order in itertools.permutations([("step", "3"), *columns]):
        path = file("\n".join(map(",".join, zip(*order, strict=True))))
        assert ends(path) == {
            "x": {"step": 3, "train/loss": 0.05, "eval/accuracy": 0.8, "eval/loss": 0.7}
        }


@pytest.mark.parametrize(
    "text",
    [
        '"Step","a - _step","a - val/loss","a - val/loss__MIN","b - val/loss"\n'
        '"0","7","9","1","9"\n"50","8","3.7","1","3.5"\n"385","","","","3.2"\n',
        "run,step,val_loss\na,0,9\na,50,3.7\nb,50,3.5\nb,385,3.2\n",
        "run;tag;step;value\na;val/loss;50;3,7\na;note;60;x\nb;val/loss;385;3,2\n",
        "name,step,phase,loss\na,50,val,3.7\nb,385,val,3.2\n",
    ],
)
def test_each_run_of_a_file_is_a_curve(text, file):
    assert ends(file(text)) == {
        "a": {"step": 50, "eval/loss": 3.7},
        "b": {"step": 385, "eval/loss": 3.2},
    }
    with pytest.raises(RunError, match="has 2 runs"):
        read_curve(file(text))


@pytest.mark.parametrize(
    "text",
    [
        ",_step,_runtime,val/loss,eval/runtime\n0,0,5.0,2.1,1\n1,20,6.0,1.9,1\n",
        '"train/global_step","a - eval/loss"\n"10","2.1"\n"20","1.9"\n',
        "epoch,_step,trainer/global_step,val_loss,time\n1,2,20,1.9,2024-01-01 10:00\n",
    ],
)
def test_steps_have_many_names(text, file):
    assert ends(file(text)) == {"x": {"step": 20, "eval/loss": 1.9}}


@pytest.mark.parametrize(
    ("last", "diverged"),
    [("nan,nan", True), ("inf,", True), ("1.5,nan", False), ("NA,1.5", False)],
)
def test_a_run_has_diverged_if_no_last_loss_is_finite(last, diverged, file):
    run = read_curve(file(f"step,train_loss,val_loss\n10,2.1,2.2\n20,{last}\n"))
    assert run.summary["diverged"] is diverged


@pytest.mark.parametrize(
    ("first_round", "start", "took"),
    [(1, 0, [60, 70]), (0, 0, [0, 70]), (1, 1_700_000_000, [0, 70])],
    ids=["since the start", "from step 0", "timestamps"],
)
def test_the_time_before_the_first_row_counts(first_round, start, took, file):
    rows = f"{first_round},{start + 60},0.7\n{first_round + 1},{start + 130},0.8\n"
    run = read_curve(file(f"round,elapsed_time,test_accuracy\n{rows}"))
    assert [x["seconds"] for x in run.timing] == took


def test_an_unreadable_time_is_named(file):
    with says("line 3: seconds: 'oops' is not a number"):
        run = read_curve(file("step,seconds,val_loss\n1,5,2.0\n2,oops,1.0\n"))
    assert not run.timing


def test_a_download_from_tensorboard_is_named_by_its_file(file):
    run = read_curve(file(TENSORBOARD, "run-fit_validation-tag-epoch_accuracy.csv"))
    assert (run.summary["eval/accuracy"], run.summary["step_unit"]) == (0.75, "epochs")
    assert run.timing == [{"step": 0, "seconds": 0}, {"step": 1, "seconds": 17}]
    for name in ("run-train-tag-accuracy", "run-a-tag-learning_rate"):
        with pytest.raises(RunError, match="has no learning curve"):
            read_curve(file(TENSORBOARD, f"{name}.csv"))
    with says("its column of values is used as the training loss"):
        assert read_curve(file(TENSORBOARD)).metrics[-1]["train/loss"] == 0.75


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a,b\n0,1\n", "x.csv, line 1: needs a header with a column `step`; got a, b"),
        ("step,lr\n0,1\n", "has no learning curve. Name the columns .* got lr"),
        ("step,box_loss,cls_loss\n0,1,2\n", "Name the columns .* box_loss, cls_loss"),
        ("step,lm loss\n0,1\n1,oops\n", "line 3: lm loss: 'oops' is not a number"),
        ('{"step": 1, "loss": 2}\n{"step": 2, "lo', "line 2: is not valid JSON"),
        ('{"sizes": [2, 1]}', "A file of JSON needs records"),
        ('[{"loss": 2}]', "record 1: needs JSON with a field `step`; got loss"),
        ("step,loss\n0,1\n1,oops\n", "line 3: loss: 'oops' is not a number"),
        ("step,val_loss\n0,1\n,2\n", "line 3: step has no value"),
        ("step,val_loss\n0,nan\n", "has no finite value"),
    ],
)
def test_a_file_without_a_curve_is_refused(text, message, file):
    with pytest.raises(RunError, match=message):
        read_curve(file(text))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("step,acc,val_loss\n1,1,2\n", "'acc' is left out"),
        ("step,val_loss\n1,3\n1,2\n", "line 3: repeats a step"),
        ("step,test_loss,val_loss\n0,,3\n1,5,2\n", "is 'val_loss', not 'test_loss'"),
        ("step,val_loss,time\n0,3,0.5\n1,2,0.4\n", "times are left out"),
    ],
)
def test_a_choice_is_said_aloud(text, message, file):
    with pytest.warns(UserWarning, match=message):
        summary = read_curve(file(text)).summary
    assert {k: v for k, v in summary.items() if "/" in k} == {"eval/loss": 2}


EVENTS = {  # folder: value by tag
    "keras/train": {"batch_accuracy": 0.99, "batch_loss": 0.25, "learning_rate": 0.1},
    "keras/validation": {
        "evaluation_accuracy_vs_iterations": 0.75,
        "evaluation_loss_vs_iterations": 0.5,
    },
    "torch/Loss_train": {"Loss": 0.25},
    "torch/Loss_val": {"Loss": 0.5},
    "torch": {"Accuracy/test": 75.0, "Accuracy/train": 99.0},
    "my_test": {"loss": 0.25, "val_loss": 0.5, "val_acc": 0.75},
}
END = {"step": 10, "train/loss": 0.25, "eval/accuracy": 0.75, "eval/loss": 0.5}


def test_folders_of_events_are_joined_to_runs(tmp_path, monkeypatch):
    for name in EVENTS:
        (tmp_path / name).mkdir(parents=True, exist_ok=True)
        (tmp_path / name / "events.out.tfevents.1").touch()

    def scalars(folder):
        own = EVENTS[folder.relative_to(tmp_path).as_posix()]
        return {tag: [(10, 5.0, value)] for tag, value in own.items()}

    monkeypatch.setattr(curves_from_files, "_read_scalars", scalars)
    assert ends(tmp_path) == dict.fromkeys(("keras", "torch", "my_test"), END)
    assert ends(tmp_path / "keras") == {"keras": END}
    assert ends(tmp_path / "keras/train") == {"train": {"step": 10, "train/loss": 0.25}}


def test_events_are_read_and_what_is_no_scalar_is_skipped(tmp_path):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        summary = pytest.importorskip("tensorboard.summary")
    for name, values in EVENTS.items():
        output = summary.DirectoryOutput(str(tmp_path / name))
        for tag, value in values.items():
            summary.Writer(output).add_scalar(tag, value, 10)
        for data in (np.ones((3, 3)), np.array("a note")):
            more = {"step": 10, "wall_time": 0.0, "plugin_name": "other"}
            output.emit_scalar(tag=f"val/{data.ndim}", data=data, **more)
        output.close()
    assert ends(tmp_path) == dict.fromkeys(("keras", "torch", "my_test"), END)


def test_a_run_may_have_the_name_of_a_split(file):
    text = "Step,test - loss,a - loss,test - val/loss,a - val/loss\n5,1,2,3,4\n"
    assert ends(file(text)) == {
        "test": {"step": 5, "train/loss": 1, "eval/loss": 3},
        "a": {"step": 5, "train/loss": 2, "eval/loss": 4},
    }


def test_the_evaluation_of_all_data_is_preferred_to_that_of_batches(file):
    text = "step,val_loss_step,val_loss_epoch\n0,9,\n1,1,\n50,,5\n"
    with pytest.warns(UserWarning, match="is 'val_loss_epoch', not 'val_loss_step'"):
        assert read_curve(file(text)).summary["eval/loss"] == 5


@pytest.mark.release_except("trainloss-valloss-nll")
@pytest.mark.parametrize(
    ("train", "held_out", "other"),
    [
        ("learning/loss", "eval/avg_loss", "learning/lm_loss"),  # MaxText
        ("reduced_train_loss", "val_loss", "reduced_lm_train_loss"),  # NeMo
        ("lm loss", "lm loss validation", "load_balancing_loss"),  # Megatron
        (  # torchtitan
            "loss_metrics/global_avg_loss",
            "validation_metrics/loss",
            "loss_metrics/global_max_loss",
        ),
        ("train/CrossEntropyLoss", "val/cross_entropy", "train/ZLoss"),
        ("trainloss", "valloss", "nll"),
    ],
)
def test_the_losses_of_trainers_are_found_and_others_are_named(
    train, held_out, other, file
):
    columns = {train: 7, held_out: 8, other: 1, "loss-scale": 4096, "eval/z_loss": 2}
    for order in itertools.permutations(columns):
        text = f"step,{','.join(order)}\n3,{','.join(str(columns[x]) for x in order)}"
        with says(f"left out: '{other}'. The training loss is '{train}'"):
            run = read_curve(file(text))
        assert run.metrics[-1]["train/loss"] == 7
        assert next(x for x in run.summary.items() if "/" in x[0]) == ("eval/loss", 8)


@pytest.mark.parametrize(
    ("names", "cells", "loss", "said"),
    [
        ("mlm_loss", "7", 7, ["'mlm_loss' is used as the training loss"]),
        ("a_loss,total_loss", "1,7", 7, ["'total_loss' is used", "out: 'a_loss'"]),
        ("a_loss,b_loss", "1,7", None, ["'a_loss', 'b_loss'. The training loss needs"]),
        ("loss,loss_function", "7,mse", 7, ["left out: 'loss_function'"]),
        ("loss,val_data", "7,c4", 7, []),
    ],
)
def test_no_column_that_looks_like_a_loss_is_dropped_in_silence(
    names, cells, loss, said, file
):
    with says(*said):
        run = read_curve(file(f"step,val_loss,{names}\n1,2,{cells}\n"))
    assert run.metrics[-1].get("train/loss") == loss


def test_a_decimal_point_shows_that_a_comma_separates_thousands(file):
    text = 'step,val_loss\n"1,200",6.91\n'
    assert ends(file(text)) == {"x": {"step": 1200, "eval/loss": 6.91}}


def test_rows_of_validation_may_lack_the_global_step(file):
    text = "global_step,reduced_train_loss,step,val_loss\n9.0,7,9,\n,,9,8\n"
    assert ends(file(text)) == {"x": {"step": 9, "train/loss": 7, "eval/loss": 8}}


@pytest.mark.parametrize(
    ("names", "cells", "accuracy", "said"),
    [
        ("eval_top1,eval_top5", "0.87,3.3", 0.0087, ["a percentage, like 'eval_top5'"]),
        ("val_acc1,val_acc5", "0.1,1.2", 0.001, ["a percentage, like 'val_acc5'"]),
        ("val_acc,train_acc", "0.87,1.1", 0.0087, ["a percentage, like 'train_acc'"]),
        ("val_acc,train_acc", "0.87,99", 0.87, ["a fraction, although 'train_acc'"]),
        ("val_acc (%)", "0.87", 0.0087, []),
        ("val_acc", "0.87%", 0.0087, []),
        ("eval_top1,eval_top5,eval_loss", "0.1,0.5,6.9", 0.001, ["as timm logs"] * 2),
        ("eval_top1,eval_top5,eval_loss", "0.76,0.93,1.0", 0.76, []),
        ("val_acc,val_loss", "0.87,6.8", 0.87, ["although the loss is 6.8. If it is"]),
        ("val_top1", "0.87", 0.87, ["add (%) to its name"]),
        ("val_acc", "0.87", 0.87, []),
    ],
)
def test_the_unit_of_an_accuracy(names, cells, accuracy, said, file):
    with says(*said):
        run = read_curve(file(f"step,{names}\n1,{cells}\n"))
    assert run.summary["eval/accuracy"] == pytest.approx(accuracy)


def test_an_accuracy_of_unknown_data_is_no_evaluation(file):
    with says("'acc' is not used for tests"):
        run = read_curve(file("step,loss,acc\n1,1,87\n"))
    assert run.metrics == [{"step": 1, "train/loss": 1, "train/accuracy": 0.87}]


HISTORY = [
    {"epoch": 0.5, "grad_norm": None, "loss": 2.0, "step": 10},
    {"epoch": 1.0, "loss": 1.0, "step": 20},
    {"eval_loss": 1.5, "eval_runtime": 3.0, "eval_confusion": [[1]], "step": 20},
    {"train_loss": 1.4, "train_runtime": 60.0, "step": 25},  # a mean over the run
    {"eval_loss": 1.2, "step": 20},  # of the best model
]


def test_a_trainers_state_is_read_from_its_file_or_folder(tmp_path):
    for step, history in ((5, HISTORY[:1]), (20, HISTORY)):
        path = tmp_path / f"bert/checkpoint-{step}/trainer_state.json"
        path.parent.mkdir(parents=True)
        path.write_text(json.dumps({"epoch": 1.0, "log_history": history}, indent=2))
    for each in (path, path.parent, tmp_path / "bert"):
        assert curves_from_files.is_curve(each)
        assert ends(each) == {"bert": {"step": 20, "train/loss": 1, "eval/loss": 1.5}}
    assert not curves_from_files.is_curve(tmp_path)


def test_json_lines_of_maxtext_are_read_without_running_evaluations(file):
    records = [
        {"learning/loss": 7.0, "step": 9.0},
        {"eval/avg_loss": 1.0, "eval/step_time_seconds": 0.1, "step": 0.0},
        {"eval/avg_loss": 8.0, "eval/total_loss": 800.0, "step": 9.0},
        {"learning/loss": float("nan"), "step": 10.0},
    ]
    lines = [json.dumps(record | {"run_name": "demo"}) for record in records]
    run = read_curve(file("\n".join(lines), "metrics.txt"))
    values = {"train/loss": 7, "eval/loss": 8, "eval/total_loss": 800}
    assert run.metrics == [{"step": 9} | values] and run.summary["diverged"]


@pytest.fixture
def events(tmp_path, monkeypatch):
    """Return a function that reads tags with the value 1 at given steps, by folder."""

    def read(**folders):
        for name in folders:
            (tmp_path / name).mkdir(exist_ok=True)
            (tmp_path / name / "events.out.tfevents.1").touch()

        def scalars(folder):
            own = folders[folder.name].items()
            return {tag: [(k, k, 1.0) for k in steps] for tag, steps in own}

        monkeypatch.setattr(curves_from_files, "_read_scalars", scalars)
        metrics = read_curve(tmp_path).metrics
        names = "train/loss", "eval/loss"
        return [[x["step"] for x in metrics if name in x] for name in names]

    return read


def test_the_epochs_of_keras_become_steps_or_stay_epochs(events):
    train, every_second = {"epoch_loss": range(4)}, {"epoch_loss": [1, 3]}
    both = every_second | {"evaluation_loss_vs_iterations": [200, 400]}
    assert events(train=train, validation=both) == [[100, 200, 300, 400], [200, 400]]
    with says("left out: 'epoch_loss'"):
        found = events(train=train | {"batch_loss": range(9)}, validation=both)
    assert found == [[*range(9)], [200, 400]]
    with says():
        assert events(train=train, validation=every_second) == [[0, 1, 2, 3], [1, 3]]


def test_megatrons_tags_by_samples_are_not_taken_for_steps(events):
    tags = {"lm loss": [1, 2], "lm loss validation": [2], "lm loss validation ppl": [2]}
    twins = {f"{tag} vs samples": [512 * k for k in own] for tag, own in tags.items()}
    assert events(gpt=tags | twins) == [[1, 2], [2]]


@pytest.mark.parametrize(
    ("name", "cells", "said"),
    [
        ("ce_loss", ("tensor(1.9)", "tensor(0.9)"), ["'ce_loss' is left out"]),
        ("kl_loss", ("off", "0.1"), ["'kl_loss' is left out"]),
        ("val_aux_loss", ("0.3", "#DIV/0!"), ["'val_aux_loss' is left out"]),
        ("val_bleu", ("skipped", "31"), ["'val_bleu' is left out"]),
        ("train_acc", ("3/8", "5/8"), ["'train_acc' is left out"]),
        ("grad_norm", ("tensor(2.)", "1,5"), []),
        ("time", ("early", "late"), []),
        ("data", ("0.013", "0.021"), []),
        ("phase", ("warmup", "decay"), []),
    ],
)
def test_a_column_that_is_not_needed_may_hold_anything(name, cells, said, file):
    path = file(
        'step,loss,{},val_loss\n1,2.0,"{}",1.5\n2,1.0,"{}",1.2'.format(name, *cells)
    )
    with says(*said):
        found = [(x["train/loss"], x["eval/loss"]) for x in read_curve(path).metrics]
    assert found == [(2.0, 1.5), (1.0, 1.2)]


@pytest.mark.parametrize("names", ["loss,z_loss", "val_loss,loss", "val_acc,val_loss"])
def test_a_main_curve_must_hold_numbers(names, file):
    with pytest.raises(RunError, match="line 3.*oops"):
        read_curve(file(f"step,{names}\n1,2,3\n2,oops,1\n"))


@pytest.mark.parametrize(
    ("last", "norm", "evaluation", "diverged"),
    [
        (0.0, np.nan, np.nan, True),
        (0.0, np.nan, None, True),
        (0.0, None, np.nan, True),
        (0.0, None, None, True),  # transformers did not always log the norm
        (1.9, np.nan, np.nan, True),  # the mean of the steps before the first NaN
        (1.9, np.inf, 1.8, False),  # float16 skips steps that overflow
        (0.0, 0.5, 1.8, False),
    ],
)
def test_a_trainer_that_logs_nan_as_zero_has_diverged(
    last, norm, evaluation, diverged, file
):
    log = [{"step": k, "loss": 3 - k / 20} for k in (10, 20)]
    log += [{"step": k, "loss": last, "grad_norm": norm} for k in (30, 40)]
    if evaluation is not None:
        log += [{"step": 20, "eval_loss": 2.1}, {"step": 40, "eval_loss": evaluation}]
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        run = read_curve(file(json.dumps({"log_history": log}), "x.json"))
    last = run.summary.get("eval/loss") or run.metrics[-1]["train/loss"]
    assert run.summary["diverged"] == diverged and last > 1
    assert any("is read as NaN" in str(x.message) for x in said) == diverged


def test_a_loss_of_zero_is_named_only_after_a_jump(file):
    with says():
        run = read_curve(file("step,loss\n1,2\n2,0.0001\n3,0\n4,0\n"))
    assert run.metrics[-1]["train/loss"] == 0 and not run.summary["diverged"]
    with says("jumps to exactly 0 at step 3"):
        read_curve(file("step,loss\n1,2\n2,1\n3,0\n4,0\n"))
    with says():  # the warning's cure
        assert read_curve(file("step,loss\n1,2\n2,1\n3,nan\n")).summary["diverged"]


@pytest.mark.parametrize("name", ["loss", "accuracy"])
@pytest.mark.parametrize("hole", [0, -1])
def test_steps_without_an_evaluation_may_have_a_placeholder(name, hole, file):
    rows = [f"{k},2,{k / 10 if k % 3 == 0 else hole}" for k in range(1, 9)]
    with says("left out as placeholders"):
        run = read_curve(file("\n".join([f"step,loss,val_{name}", *rows])))
    found = {x["step"]: x[f"eval/{name}"] for x in run.metrics if f"eval/{name}" in x}
    assert found == {3: 0.3, 6: 0.6}


def test_an_accuracy_may_begin_at_zero(file):
    with says():
        run = read_curve(file("step,val_acc\n1,0\n2,0\n3,0.1\n4,0\n5,0.3\n"))
    assert [x["eval/accuracy"] for x in run.metrics] == [0, 0, 0.1, 0, 0.3]


@pytest.mark.parametrize("first", [0, 1])
def test_evaluations_that_count_epochs_get_steps(first, file):
    trained = [[f"{100 * e + k},2," for k in (50, 100)] for e in range(3)]

    def steps(rows):
        metrics = read_curve(file("\n".join(["step,loss,val_loss", *rows]))).metrics
        return [x["step"] for x in metrics if "eval/loss" in x]

    by_epoch = [f"{e + first},,1" for e in range(3)]
    with says("'val_loss' counts epochs"):
        found = steps(x for e in range(3) for x in (*trained[e], by_epoch[e]))
    assert found == [100, 200, 300]
    with says("If it counts epochs, log it with the step"):
        steps([*itertools.chain(*trained), *by_epoch])
    with says():  # the warning's cure
        found = steps([*itertools.chain(*trained), "100,,1", "200,,1", "300,,1"])
    assert found == [100, 200, 300]


@pytest.mark.parametrize(
    ("header", "one", "other"),
    [
        ("split,loss", "val", "test"),
        ("subset,loss", "val", "test"),
        ("dataset,val_loss", "wiki", "code"),
        ("dataloader_idx,val_loss", "0", "1"),
    ],
)
def test_evaluations_of_different_data_are_not_one_curve(header, one, other, file):
    path = file(f"step,{header}\n1,{one},3\n2,{one},2\n3,{other},9\n")
    with says(f"[of {one}]', not"):
        assert [x["eval/loss"] for x in read_curve(path).metrics] == [3, 2]


def test_folders_of_validation_and_test_are_not_one_curve(events):
    with says("[of validation]', not"):
        found = events(validation={"loss": [1, 2]}, test={"loss": [3]})
    assert found == [[], [1, 2]]


# --- JSON as scripts write it ---

STEPS, TRAIN, VAL = [1, 2, 3], [3.0, 2.0, 1.0], [3.5, 2.5, 1.5]
COLUMNS = {"step": STEPS, "loss": TRAIN, "val_loss": VAL}
KERAS = {"loss": TRAIN, "val_loss": VAL}
BY_SPLIT = {"train": TRAIN, "val": VAL}
SETTINGS = {"lr": 0.1, "epochs": 9, "steps": 7, "loss": "mse", "eval_every": 5}
SETTINGS |= {"layers": [8, 8], "loss_weights": [1, 2], "losses": ["l1", "l2"]}
NUMBERED = "are numbered from 1"
JOINED = "read as one run"
LEFT_OUT = "left out, because the record has no step"


def rows(**columns):
    each = zip(*columns.values(), strict=True)
    return [dict(zip(columns, row, strict=True)) for row in each]


ROWS = rows(**COLUMNS)
OF_TRAIN, OF_VAL = (rows(step=STEPS, loss=x) for x in (TRAIN, VAL))


@pytest.fixture
def read(tmp_path):
    """Return a function that saves and reads a log; a tuple becomes JSON lines."""

    def read(log):
        documents = log if isinstance(log, tuple) else [log]
        path = tmp_path / "log.json"
        path.write_text("\n".join(map(json.dumps, documents)))
        return read_curves(path)

    return read


def curve(run, key="eval/loss"):
    return {x["step"]: x[key] for x in run.metrics if key in x}


FORMS = {
    "framed": ((SETTINGS, *ROWS, {"test_loss": 0.1, "minutes": 3}), LEFT_OUT),
    "closing": ([*ROWS, {"step": "final", "val_loss": 0.1, "test_acc": 1}], LEFT_OUT),
    "epochs between": (
        [x for a, b in zip(OF_TRAIN, VAL, strict=True) for x in (a, {"val_loss": b})],
        "last step that was logged",
    ),
    "inner lists": ([x | {"batches": OF_TRAIN[: x["step"]]} for x in ROWS],),
    "nested": ({"config": SETTINGS, "history": ROWS},),
    "flat": (SETTINGS | {"history": ROWS, "test": {"loss": 1}}, LEFT_OUT),
    "a last step": ({"step": 3, "val_loss": 9, "log": ROWS}, LEFT_OUT),
    "deep": (({"seed": 1}, {"run": {"log": ROWS}}),),
    "best ones": ({"log": ROWS, "best": [{"val_loss": 1}]}, "no steps: 'best'"),
    "columns": (COLUMNS,),
    "keras": (KERAS | {"lr": [1, 1, 1]}, NUMBERED),
    "keras with settings": ({"params": SETTINGS, "history": KERAS}, NUMBERED),
    "no steps": ({"lr": 0.1, "history": rows(**KERAS)}, NUMBERED),
    "lines without steps": (
        (SETTINGS, *rows(**KERAS), {"test_acc": 1}),
        NUMBERED,
        LEFT_OUT,
    ),
    "turns without steps": (
        [{"split": k, "loss": x[i]} for i in range(3) for k, x in BY_SPLIT.items()],
        NUMBERED,
    ),
    "lists without steps": (
        {k: rows(loss=x) for k, x in BY_SPLIT.items()} | {"test_acc": 1},
        JOINED,
        NUMBERED,
        LEFT_OUT,
    ),
    "a result in a list": (COLUMNS | {"test_acc": [0.5]}, LEFT_OUT),
    "steps outside": ({"steps": STEPS, "history": KERAS},),
    "by split": ({"train": {"loss": TRAIN}, "val": {"loss": VAL}}, NUMBERED),
    "by metric": ({"iter": STEPS, "loss": {"train": TRAIN, "test": VAL}},),
    "lists by split": ({"train_log": OF_TRAIN, "val_log": OF_VAL}, JOINED),
    "two lists": ({"a": OF_TRAIN, "b": rows(iter=STEPS, val_loss=VAL)}, JOINED),
    "pairs": ({k: [*zip(STEPS, x, strict=True)] for k, x in KERAS.items()}, JOINED),
    "values": ({k: rows(step=STEPS, value=x) for k, x in KERAS.items()}, JOINED),
    "pandas": ({k: dict(enumerate(x)) for k, x in COLUMNS.items()},),
    "a metric by step": (
        {"log": OF_TRAIN, "val_loss": dict(zip(STEPS, VAL, strict=True))},
        "1 to 3, only number them",
        JOINED,
    ),
    "pandas split": ({"columns": [*COLUMNS], "data": [[*x.values()] for x in ROWS]},),
    "by step": (dict(zip(STEPS, rows(**KERAS), strict=True)), "1 to 3, only number"),
}


@pytest.mark.parametrize("name", FORMS)
def test_each_form_has_the_plain_curve(name, read):
    log, *said = FORMS[name]
    with says(*said):
        (run,) = read(log)
    due = rows(step=STEPS, **{"train/loss": TRAIN, "eval/loss": VAL})
    assert (run.label, run.metrics) == ("log", due)


@pytest.mark.parametrize("missing", [None, float("nan"), "", "N/A"])
def test_a_missing_value_does_not_shift_the_others(missing, read):
    columns = COLUMNS | {"val_loss": [3.5, missing, 1.5]}
    for log in columns, {"history": rows(**columns)}:
        assert curve(*read(log)) == {1: 3.5, 3: 1.5}


def test_a_closing_result_is_the_evaluation_of_a_run_without_others(read):
    log = [x | {"run": "a"} for x in OF_TRAIN] + [{"final_test_acc": 90}]
    log += [x | {"run": "b"} for x in OF_TRAIN[:2]] + [{"run": "b", "test_acc": 80}]
    with says("last step that was logged"):
        found = {run.label: curve(run, "eval/accuracy") for run in read(log)}
    assert found == {"a": {3: 0.9}, "b": {2: 0.8}}


def test_evaluations_are_rarer_than_losses(read):
    log = {"loss": [6, 5, 4, 3, 2, 1], "val_loss": [4, 1]}
    with says("from 1 to 6", "'val_loss' has 2 values for 6 steps"):
        assert curve(*read(log)) == {3: 4, 6: 1}
    log |= {"step": [0, 1, 2, 3, 4, 5], "val_step": [0, 4]}
    with says():
        assert curve(*read(log)) == {0: 4, 4: 1}
    with says(NUMBERED, "no steps fit the length: 'loss' has 4 values"):
        assert curve(*read({"loss": [4, 3, 2, 1], "val_loss": VAL}))[3] == 1.5


def test_several_curves_are_named_and_each_is_a_run(read):
    for one, other in (ROWS, ROWS[:2]), (COLUMNS, {"history": ROWS[:2]}):
        with says("each is read as a run: 'sgd', 'adam"):
            runs = read({"lr": 1, "sgd": one, "adam": other})
        found = {x.label.partition("/")[0]: x.summary["eval/loss"] for x in runs}
        assert found == {"sgd": 1.5, "adam": 2.5}
    log = [{"seed": k, "epochs": k, "test_acc": 1, "log": ROWS[:k]} for k in (2, 3)]
    with says("several curves", LEFT_OUT):
        assert [run.settings["seed"] for run in read(log)] == [2, 3]
    with says("several curves"):
        assert [run.label for run in read([ROWS, ROWS])] == ["1", "2"]
    with says("the curve is 'val'. Left out, because"):
        read({"train": OF_TRAIN, "val": rows(epoch=STEPS, loss=VAL)})


@pytest.mark.parametrize(
    ("log", "message"),
    [
        (COLUMNS | {"val_loss": [2, 1]}, "'step' has 3 values, but 'val_loss' has 2"),
        (COLUMNS | {"val_loss": [2, "oops", 1]}, "record 2: val_loss: 'oops' is not"),
        ({"log": rows(**KERAS)[:1]}, "needs JSON with a field `step`; got loss"),
        ([{"step": 1, "lr": 1}, {"val_loss": 2}], "no record with a metric has a step"),
        ({"title": "", "where": "", "results": ROWS}, "has no learning curve"),
    ],
)
def test_a_log_without_a_certain_curve_is_refused(log, message, read):
    with pytest.raises(RunError, match=message):
        read(log)
