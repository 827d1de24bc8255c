"""`run_trainer`: the public entry."""

from __future__ import annotations

import sys
from typing import Any

from evershard._frameworks import kept, sources
from evershard._frameworks.lightning import fit as lightning_fit
from evershard._frameworks.transformers import train as transformers_train
from evershard.cluster import Cluster

_OPTIONS = (
    "overlap inputs fresh launch_id step_timeout start_from stage convert if_lost directory lease aggregate sums "
    "checkpoints seek mirror keep data if_stopped harmless accept plain_files migrate resident cache_bytes"
)


def run_trainer(cluster: Cluster, name: str, trainer: Any, rule: Any = None, **options: Any) -> None:
    """Makes the ``Trainer`` of Lightning or transformers train in a `Run`, so it continues exactly after a restart::

        est.run_trainer(cluster, "ranking", trainer, es.Adagrad(lr=0.05))
        trainer.fit(model, train_loader, val_loader)  # or trainer.train()

    The run keeps the changing attributes of the model, the trainer and the callbacks, as `Run` keeps a script's values.
    ``keep=`` lists what it cannot reach. A string names an attribute of the trainer, and a tuple names
    attributes of another object. An entry may also be a dict, a list, a random generator, or an object with
    ``state_dict()``::

        est.run_trainer(cluster, "grpo", trainer, rule, keep=["_step", "_buffered_inputs", (callback, "best"), rng])

    You can add plain values and generators at a restart, and a new stage starts them as the script sets them. Objects
    with ``state_dict()`` follow the rules of `Run.keep`.

    A start raises `InexactRestart` if its data or its trainer's arguments differ, as in the next fold of a
    cross-validation. Data may grow if steps are left. It compares the dataset's length and 16 samples, which it reads
    from the dataset's lists, arrays or Arrow table. For other data, such as a stream, pass a name or a list of files,
    as in ``data="fold-2"``, or a dataset to compare in its place. Without that, a start of a finished run raises,
    unless a launcher has restarted it.

    If a callback stops the training, the next start calls that hook once more, with the values from before its last
    call. Unless that stops it again, it trains on from the next batch. So it continues after a time limit, and early
    stopping stays final. With ``if_stopped="continue"``, that callback's attributes also start again, as a budget of
    steps needs. With ``"finish"``, every stop is final. Each trainer's section lists the hooks that this covers.

    **Lightning.** ``fit()`` moves the model's embeddings to the cluster. ``configure_optimizers()`` must return
    ``est.Optimizer(self, local=optimizer)`` in place of its optimizer, and give that to its schedulers. The fit
    raises ``ValueError`` if ``optimizer`` is of the rule's kind, and was given a table with another rate or decay.

    Besides what `Run` keeps, this keeps the trainer's counters, the values of ``self.log()``, and the ``state_dict()``
    of the callbacks, the data module and the precision plugin. It keeps all metrics of torchmetrics in the module. One
    that collects an epoch's training samples, such as ``AUROC`` without ``thresholds``, makes each commit slower.
    Only Lightning's own checkpoints call ``on_save_checkpoint()``.

    A batch is committed after its last hook. Only then does ``on_train_batch_end`` of ``Checkpoint`` callbacks run.
    A restart repeats the hooks that start the fit and the epoch, and the checkpoints and validation since the last
    commit. So ``ModelCheckpoint`` may write a file again, as ``-v1``. With ``dirpath=None`` it keeps the directory of
    the first start. With a new ``dirpath`` it writes there, and remembers its best files if the best one still exists.

    A start can continue after ``trainer.should_stop`` was set in ``on_train_batch_start``, ``on_train_batch_end`` or
    ``on_train_epoch_end`` of a callback or the module. A stop in another hook is final, as is one by ``EarlyStopping``
    or a callback with a ``state_dict()``. As in Lightning, ``max_time`` and a ``Timer`` count the time of all starts,
    and a higher limit continues the fit.

    - The repeated hook follows its owner's hook for the start of that batch or epoch. It gets the tensors and numbers
      of its batch and outputs, which the run stores for that, and None for the rest. If it raises, the start raises
      `InexactRestart`, unless you pass ``if_stopped=``. The later callbacks' ``on_train_epoch_end`` is repeated too.
    - After a stop inside an epoch, Lightning validates and ends that epoch. The run keeps nothing of that, and
      ``ModelCheckpoint`` removes no file then, so it may leave one more.
    - After a stop inside an accumulation, the next start repeats the batches since the last step, which decide again.
      With ``"continue"``, the stop waits for the next step.
    - The next start undoes a load that has followed such a stop, as by ``ckpt_path="best"``. A new stage keeps it.

    Lightning's files have the rows of tables up to ``max_pull_bytes``. For larger or dynamic tables, each file names a
    server-side checkpoint at the URL of ``checkpoints=``, which is deleted when Lightning removes or overwrites the
    file. Without a URL, the files have the rows of all tables that were once in this process. If there are other
    tables, the fit raises ``ValueError`` unless its trainer writes no files.

    - Such a checkpoint is incremental, and named ``lightning-STEP-...``. If it fails, the fit raises.
      ``keep_last`` spares it, and ``checkpoint prune`` does not.
    - The loading process reads the URL that the file names, with its own credentials, and needs space for the rows in
      ``TMPDIR``. During ``ckpt_path=``, the cluster also holds a copy of the rows that change.
    - ``load_from_checkpoint`` needs ``import evershard.torch``, memory for twice the tables, and no cluster. For
      untrained rows from the meta device, it starts a temporary server. For an ``unbounded`` table, its error gives
      the call of `load` to use instead.
    - A module that opens its tables itself, outside a run, loads only a file that has their present rows.

    Some of Lightning's callbacks need a change:

    - To unfreeze an embedding with ``BaseFinetuning``, set its rate in ``optimizer.table_groups`` in
      ``configure_optimizers()``. Tables with one rate share a group. Or keep it local, with
      ``convert={"exclude": [...]}``, which ``BackboneFinetuning`` needs. Otherwise the unfreezing raises.
    - For ``EMAWeightAveraging`` or ``StochasticWeightAveraging``, use `include_tables` instead of this function, and
      convert in the module's ``setup()``. Each update of the average reads whole tables, so they must fit
      ``max_pull_bytes``.
    - ``LearningRateMonitor`` logs the tables' rate under ``pg1``.

    A Slurm requeue writes no file, and the trainer loads none that Lightning finds by itself. After SIGTERM, the exit
    status is 143. A deep copy of the trainer fits the same run.

    It needs Lightning 2.5 or 2.6, one device or ``strategy="ddp"``, and one training loader, which is not of leased
    data. It refuses ``ckpt_path=``, the ``Tuner``, ``fast_dev_run``, ``reload_dataloaders_every_n_epochs`` above 1, a
    ``training_step(dataloader_iter)`` and a second ``fit()``. It also refuses callbacks that average weights.

    **transformers.** ``train()`` moves the embeddings to the cluster, and wraps the trainer's optimizer. The tables
    take their rate and decay from `rule`, and follow the trainer's scheduler. One that the script passes in
    ``optimizers=`` must be a new ``LambdaLR``.

    Besides what `Run` keeps, this keeps ``trainer.state`` with its log, the running loss, the gradient scaler, the
    ``state()`` of each ``ExportableState`` callback, and optimized parameters outside the model, such as those of a
    loss. It also keeps the collator's random generators.
    Later edits to old entries of the log are not kept.

    A step is committed just before ``on_step_end``. A restart repeats ``on_train_begin``, ``on_epoch_begin``, and all
    since that commit, so an external logger may get a line twice. ``train_runtime`` and ``train_loss`` cover all
    starts. A run that has trained loads no file for ``resume_from_checkpoint=``, and a new one refuses it.

    A start can continue after a stop in ``on_step_end``, ``on_epoch_end`` or ``on_save``, except by an
    ``ExportableState``.

    - A finished run continues if ``max_steps`` or the number of epochs grows, unless a callback has stopped it.
    - After ``load_best_model_at_end``, a start that trains on first loads the trainer's checkpoint of the last step.
      Without that, it raises `InexactRestart`.
    - A restart may change the batch size and the accumulation if their product stays the same.
    - The rule trains every table that requires a gradient. If the trainer's optimizer lacks such a table,
      ``train()`` raises ``ValueError``.
    - A subclass with a training loop of its own raises ``RuntimeError`` at its first step.
    - The trainer's files cannot hold tables that are dynamic, or are too large and were never in its memory. These
      need ``save_strategy="no"``, and cannot use ``load_best_model_at_end``.
    - The trainer cannot move a model from the meta device. Before building it, call `convert` with the run's name and
      ``if_exists="resume"``.

    It needs transformers 5.27 and accelerate 1.16, with one device or DDP. Another version of transformers is tried,
    with a note, if the methods of its training loop have the same code. It refuses DeepSpeed, FSDP, tensor
    parallelism, ``nn.DataParallel``, ``auto_find_batch_size``, ``enable_jit_checkpoint``, ``ignore_data_skip``, LOMO,
    layer-wise and schedule-free optimizers, ``hyperparameter_search()`` and a second ``train()``.

    Args:
        name, rule: as for `Run`.
        trainer: has not started its training. It may be of a subclass.
        options: ``overlap``, ``fresh``, ``launch_id``, ``step_timeout``, ``start_from``, ``stage``, ``convert``,
            ``migrate``, ``if_lost``, ``directory``, ``mirror``, ``lease``, ``aggregate``, ``sums``, ``checkpoints``,
            ``harmless``, ``accept``, ``plain_files``, ``resident`` and ``cache_bytes`` of `Run`, ``inputs`` and
            ``seek`` of `Run.batches`, ``keep``, ``data`` and ``if_stopped``. ``step_timeout`` also covers validation,
            and files except for their server-side checkpoints.

    Raises:
        TypeError: `trainer` is of another library. Use `include_tables` for those.
        RuntimeError: the library's version is not supported.
        ValueError: it has a setting that is refused, or has been given to this function or `pipeline_trainer` before.
    """
    if unknown := sorted(options.keys() - set(_OPTIONS.split())):
        raise TypeError(f"run_trainer() has no argument {unknown[0]!r}: it takes {', '.join(_OPTIONS.split())}")
    kept.check_entries(options.get("keep", []))
    if options.get("if_stopped", "finish") not in ("finish", "continue"):
        raise ValueError(f"if_stopped must be 'finish' or 'continue', not {options['if_stopped']!r}")
    options["data"] = sources.checksum_of_name(options.get("data"))
    if hasattr(trainer, "_evershard_pipeline"):
        raise ValueError("this trainer has a pipeline already: call only run_trainer(), and once")
    packages = filter(None, map(sys.modules.get, ("lightning.pytorch", "pytorch_lightning")))
    if (lightning := next((one for one in packages if isinstance(trainer, one.Trainer)), None)) is not None:
        lightning_fit.attach(trainer, lightning, cluster, name, rule, options)
    elif isinstance(trainer, getattr(sys.modules.get("transformers.trainer"), "Trainer", ())):
        transformers_train.attach(trainer, cluster, name, rule, options)
    else:
        kind = type(trainer).__name__
        raise TypeError(f"run_trainer() needs a Trainer of Lightning or transformers, not a {kind}: use Run")
    trainer._evershard_pipeline = True
