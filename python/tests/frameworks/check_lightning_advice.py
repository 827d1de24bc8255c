"""What `run_trainer` cannot do is reported before training, and its advice gives the result of plain Lightning."""

import copy
import warnings

import pytest
import torch
from lightning_models import LOADER, RULE, Crash, Ranker, outputs, trainer_in
from pytorch_lightning import callbacks
from torch import nn

import evershard as es
import evershard.torch as est

pytestmark = pytest.mark.filterwarnings("error::evershard.EvershardWarning")


@pytest.fixture
def fit(small, name, tmp_path):
    def fit(module, *callbacks, rule=RULE, validates=True, **options):
        """Without a rule, this is plain Lightning."""
        trainer = trainer_in(tmp_path, *callbacks, enable_checkpointing=False, limit_val_batches=int(validates))
        if rule is not None:
            est.run_trainer(small, name, trainer, rule, directory=tmp_path, **options)
        trainer.fit(module, LOADER, LOADER)
        return pytest.approx(outputs(module), abs=1e-4) if rule is None else outputs(module)

    return fit


def test_deep_copies_of_a_trainer_fit_its_run(small, name, tmp_path, fit):
    trainer = trainer_in(tmp_path)
    est.run_trainer(small, name, trainer, RULE, directory=tmp_path)
    with pytest.raises(Crash):
        copy.deepcopy(trainer).fit(Ranker(6), LOADER, LOADER)
    copy.deepcopy(trainer).fit(module := Ranker(crash_at=0), LOADER, LOADER)
    assert outputs(module) == fit(Ranker(), rule=None) and trainer.global_step == 0


@pytest.mark.parametrize("hook", ["on_fit_start", "on_train_start"])
def test_weights_are_initialized_in_setup(fit, hook):
    def initialize(module, stage="fit"):
        nn.init.xavier_normal_(module.items.weight, generator=torch.Generator().manual_seed(1))

    late, early = (type("Initialized", (Ranker,), {one: initialize}) for one in (hook, "setup"))
    with pytest.raises(RuntimeError, match=r"in the module's setup\(\).*use a new name"):
        fit(late(crash_at=0))
    with pytest.raises(Crash):
        fit(early(crash_at=6), fresh=True)
    assert fit(early()) == fit(late(), rule=None)


@pytest.mark.parametrize("kind", ["EMA", "EMA without validation", "SWA"])
def test_weights_are_averaged_without_a_run(small, name, tmp_path, fit, kind):
    class Converting(Ranker):
        def setup(self, stage):
            est.convert(self, cluster, RULE, if_exists="resume")
            est.include_tables(self, tmp_path / "tables")

    def averaging():
        if kind == "SWA":
            return callbacks.StochasticWeightAveraging(0.05, 2)
        return callbacks.EMAWeightAveraging(decay=0.8)

    def start(module, path=None):
        trainer = trainer_in(tmp_path, averaging(), callbacks.ModelCheckpoint(tmp_path / type(module).__name__, "last"))
        trainer.fit(module, LOADER, LOADER, ckpt_path=path)
        return outputs(module)

    with pytest.raises(ValueError, match=r"include_tables\(\) in the module's"):
        fit(Ranker(crash_at=0), averaging(), validates="without" not in kind)
    with es.connect(small.endpoints, namespace=name) as cluster, pytest.raises(Crash):
        start(Converting(crash_at=10))
    with es.connect(small.endpoints, namespace=name) as cluster:
        assert start(Converting(), tmp_path / "Converting/last.ckpt") == pytest.approx(start(Ranker()), abs=1e-4)


class Unfreezing(callbacks.BaseFinetuning):
    def freeze_before_training(self, module):
        self.freeze(module.items)

    def finetune_function(self, module, epoch, optimizer):
        if epoch == 1:
            self.unfreeze_and_add_param_group(module.items, optimizer)


@pytest.mark.parametrize("advice", ["table_groups", "exclude"])
def test_an_unfrozen_embedding_gets_its_rate(fit, advice):
    class Tuned(Ranker):
        def __init__(self, crash_at=None):
            super().__init__(crash_at)
            self.unused = nn.Embedding(100, 4)

        def configure_optimizers(self):
            optimizer = est.Optimizer(self, local=self.make_local())
            if advice == "table_groups":
                optimizer.table_groups[0]["lr"] = 0.01
            return optimizer

    with pytest.raises(es.OptimizerWarning, match=f"fine-tuning.*{advice}"):
        fit(Ranker(crash_at=0), Unfreezing())
    convert = {"max_pull_bytes": 100, "exclude": ["items"] if advice == "exclude" else []}
    for crash_at in (6, 10):
        with pytest.raises(Crash):
            fit(Tuned(crash_at), Unfreezing(), convert=convert)
    ours = fit(Tuned(), Unfreezing(), convert=convert)
    assert ours == fit(Ranker(), Unfreezing(), rule=None)


def test_an_embedding_is_not_unfrozen_with_another_rate(fit):
    class Setting(Unfreezing):
        def finetune_function(self, module, epoch, optimizer):
            if epoch == 1:
                optimizer.table_groups[0]["lr"] = 0.01
            super().finetune_function(module, epoch, optimizer)

    warnings.filterwarnings("ignore", "if a fine-tuning callback")
    with pytest.raises(RuntimeError, match=r"has unfrozen.*table_groups"):
        fit(Ranker(), Unfreezing())
    assert fit(Ranker(), Setting()) == fit(Ranker(), Unfreezing(), rule=None)


def test_an_unfrozen_layer_gets_its_rate_from_the_scripts_group(fit):
    module = Ranker()
    module.unused = nn.Embedding(100, 4)
    fit(module, Unfreezing(), rule=es.SGD(lr=5), convert={"exclude": ["items"]})
    assert module.trainer.optimizers[0].local_optimizer.param_groups[-1]["lr"] == 0.01


def test_options_that_miss_the_tables_are_refused(fit):
    class Apart(Ranker):
        def make_local(self):
            return torch.optim.Adagrad(self.head.parameters(), lr=0.1)

    warnings.filterwarnings("ignore", ".* updates only the rows.*weight_decay may need raising")
    other = es.Adagrad(lr=0.5, weight_decay=0.25)
    with pytest.raises(ValueError, match=r"lr=0\.5, not 0\.1, and weight_decay=0\.25, not 0:"):
        fit(Ranker(crash_at=0), rule=other)
    plain = fit(Ranker(), rule=None)
    assert fit(Ranker()) == plain
    assert fit(Apart(), rule=other, fresh=True) != plain
    assert fit(Ranker(), rule=es.SGD(lr=0.5), fresh=True) != plain


def test_a_list_of_an_epochs_losses_survives_restarts(fit):
    class Listing(Ranker):
        def __init__(self, dies_at=None):
            super().__init__()
            self.dies_at, self.losses, self.means = dies_at, [], {}

        def on_train_batch_end(self, result, *_):
            self.losses.append(float(result["loss"]))

        def on_validation_start(self):
            if self.global_step == self.dies_at:
                raise Crash

        def on_train_epoch_end(self):
            self.means[self.current_epoch], self.losses = sum(self.losses) / len(self.losses), []

    for dies_at in (8, 12):
        with pytest.raises(Crash):
            fit(Listing(dies_at))
    assert fit(ours := Listing()) == fit(plain := Listing(), rule=None)
    assert ours.means == pytest.approx(plain.means, abs=1e-4) and len(ours.means) == 4
