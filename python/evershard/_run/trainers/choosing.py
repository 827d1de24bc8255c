"""`run_trainer`: the public entry."""

from __future__ import annotations

import sys
from typing import Any

from evershard._run.trainers import lightning_fit
from evershard._torch.optim import other_trainers
from evershard.cluster import Cluster

_OPTIONS = (
    "overlap inputs fresh launch_id step_timeout start_from stage convert if_lost directory lease aggregate sums "
    "checkpoints seek mirror"
)


def run_trainer(cluster: Cluster, name: str, trainer: Any, rule: Any = None, **options: Any) -> None:
    """Makes ``fit()`` of a Lightning ``Trainer`` a `Run`, so that it continues exactly after a restart::

        est.run_trainer(cluster, "ranking", trainer, es.Adagrad(lr=0.05), overlap=True)
        trainer.fit(model, train_loader, val_loader)

    ``fit()`` moves the model's embeddings to the cluster. ``configure_optimizers()`` must return
    ``est.Optimizer(self, local=optimizer)`` in place of its optimizer, and give that to its schedulers.

    Besides what `Run` keeps, this keeps the trainer's counters, the values of ``self.log()``, and the ``state_dict()``
    of the callbacks, the data module and the precision plugin. It also calls the module's ``on_save_checkpoint()`` at
    each step, and keeps the keys that this adds. It keeps all metrics of torchmetrics in the module, so one that
    collects an epoch's training samples, such as ``AUROC`` without ``thresholds``, makes each commit slower.

    A batch is committed after its last hook. Only then does ``on_train_batch_end`` of ``Checkpoint`` callbacks run.
    A restart repeats the hooks that start the fit and the epoch, and the checkpoints and validation since the last
    commit. So ``ModelCheckpoint`` may write a file again, as ``-v1``. With ``dirpath=None`` it keeps the directory of
    the first start. With a new ``dirpath`` it writes there, and remembers its best files if the best one still exists.

    Lightning's files have the rows of tables up to ``max_pull_bytes``. For larger or dynamic tables, each file names a
    server-side checkpoint at the URL of ``checkpoints=``, which is deleted when Lightning removes or overwrites the
    file. Without one, loading the file raises ``RuntimeError``, unless the run's tables are still at its step.

    - Such a checkpoint is incremental, and named ``lightning-STEP-...``. If it fails, the fit warns and continues.
      ``keep_last`` spares it, and ``checkpoint prune`` does not.
    - The loading process reads the URL that the file names, with its own credentials, and needs space for the rows in
      ``TMPDIR``. During ``ckpt_path=``, the cluster also holds a copy of the rows that change.
    - ``load_from_checkpoint`` needs ``import evershard.torch``, memory for twice the tables, and no cluster. For
      untrained rows from the meta device, it starts a temporary server. For an ``unbounded`` table, its error gives
      the call of `load` to use instead.
    - A module that opens its tables itself, outside a run, keeps the cluster's rows and warns.

    Some of Lightning's callbacks need a change:

    - To unfreeze an embedding with ``BaseFinetuning``, set its rate in ``optimizer.table_groups`` in
      ``configure_optimizers()``. Tables with one rate share a group. Or keep it local, with
      ``convert={"exclude": [...]}``, which ``BackboneFinetuning`` needs.
    - For ``EMAWeightAveraging`` or ``StochasticWeightAveraging``, use `include_tables` instead of this function, and
      convert in the module's ``setup()``. Each update of the average reads whole tables, so they must fit
      ``max_pull_bytes``.
    - ``LearningRateMonitor`` logs the tables' rate under ``pg1``.

    A Slurm requeue writes no file, and the trainer loads none that Lightning finds by itself. After SIGTERM, the exit
    status is 143. A deep copy of the trainer fits the same run.

    It needs Lightning 2.5 or 2.6, one device or ``strategy="ddp"``, and one training loader, which is not of leased
    data. It refuses ``ckpt_path=``, the ``Tuner``, ``fast_dev_run``, ``reload_dataloaders_every_n_epochs`` above 1, a
    ``training_step(dataloader_iter)`` and a second ``fit()``. It refuses or warns of callbacks that average weights.

    Args:
        name, rule: as for `Run`.
        trainer: has not started its fit.
        options: ``overlap``, ``fresh``, ``launch_id``, ``step_timeout``, ``start_from``, ``stage``, ``convert``,
            ``if_lost``, ``directory``, ``mirror``, ``lease``, ``aggregate``, ``sums`` and ``checkpoints`` of `Run`, and
            ``inputs`` and ``seek`` of `Run.batches`. ``step_timeout`` also covers validation and the saving of files.

    Raises:
        TypeError: `trainer` is not Lightning's. For that of transformers, use `include_tables`.
        ValueError: it has a setting that is refused, or has been given to this function or `pipeline_trainer` before.
    """
    if unknown := sorted(options.keys() - set(_OPTIONS.split())):
        raise TypeError(f"run_trainer() has no argument {unknown[0]!r}: it takes {', '.join(_OPTIONS.split())}")
    if isinstance(trainer, getattr(sys.modules.get("transformers.trainer"), "Trainer", ())):
        raise TypeError(other_trainers.REFUSAL)
    for package in map(sys.modules.get, ("lightning.pytorch", "pytorch_lightning")):
        if package is not None and isinstance(trainer, package.Trainer):
            if hasattr(trainer, "_evershard_pipeline"):
                raise ValueError("this trainer has a pipeline already: call only run_trainer(), and once")
            lightning_fit.attach(trainer, package, cluster, name, rule, options)
            trainer._evershard_pipeline = True
            return
    raise TypeError(f"run_trainer() needs a Trainer of Lightning, not a {type(trainer).__name__}: use Run")
