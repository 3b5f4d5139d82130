"""Learning curves of other programs: the right value, or a message with the cause."""

import itertools
import warnings

import numpy as np
import pytest

from bagua_jax.experiments._reports import curves_from_files
from bagua_jax.experiments._reports.curves_from_files import read_curve, read_curves
from bagua_jax.experiments.config.messages import RunError

TENSORBOARD = "Wall time,Step,Value\n100.0,0,0.5\n117.0,1,0.75\n"


@pytest.fixture
def file(tmp_path):
    def write(text: str, name: str = "x.csv"):
        (tmp_path / name).write_text(text)
        return tmp_path / name

    return write


def ends(path) -> dict[str, dict[str, float]]:
    return {run.label: run.metrics[-1] for run in read_curves(path)}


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


def test_a_download_from_tensorboard_is_named_by_its_file(file):
    run = read_curve(file(TENSORBOARD, "run-fit_validation-tag-epoch_accuracy.csv"))
    assert run.summary["eval/accuracy"] == 0.75
    assert run.timing == [{"step": 0, "seconds": 0}, {"step": 1, "seconds": 17}]
    for name in ("run-train-tag-epoch_accuracy", "run-a-tag-learning_rate", "curve"):
        with pytest.raises(RunError, match="has no learning curve"):
            read_curve(file(TENSORBOARD, f"{name}.csv"))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a,b\n0,1\n", "x.csv, line 1: needs a header with a column `step`; got a, b"),
        ("step,lr\n0,1\n", "has no learning curve. Name the columns .* got lr"),
        ("step,accuracy\n0,1\n", "only if its name says that it is of validation"),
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
        ("step,loss\n0,3\n1,2\n", "its training loss is used as the test loss"),
        ("step,acc,val_loss\n1,1,2\n", "'acc' is left out"),
        ("epoch,val_loss\n1,2\n", "counts epochs"),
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
    "keras/train": {"epoch_accuracy": 0.99, "epoch_loss": 0.25, "learning_rate": 0.1},
    "keras/validation": {"epoch_accuracy": 0.75, "epoch_loss": 0.5},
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
    with pytest.warns(UserWarning, match="has no evaluation"):
        assert "eval/accuracy" not in read_curve(tmp_path / "keras/train").summary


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
