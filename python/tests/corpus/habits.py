"""Seeded programs that combine users' habits. Interrupted anywhere, they must end like plain PyTorch.

What the cluster has stored must equal their live model, and they must get only the warnings that they expect.
HABIT_SEEDS sets how many there are.
"""

import contextlib
import copy
import itertools
import json
import math
import os
import random

import numpy as np
import torch
from script_parts import IDS, ROWS, Rewinding, Seeded, Wrapper, ahead
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR, StepLR
from torch.utils.data import DataLoader, DistributedSampler

import evershard as es
import evershard.torch as est
from corpus import program
from corpus.script import digest_of, eventually

HABITS = "start_from load days shuffle noise accumulate unfreeze group second schedule swap best rewind limit patience"
HABITS = [*HABITS.split(), "checkpoint", "ahead", "rebuild", "wrapper", "numpy"]
#: Each script also has one of these kinds of data.
LOADERS = ["loader", "rewinding", "sampler", "stream"]
#: Half of the runs have resident rows.
OVERLAPS = (True, None, None, False)
#: After its training, it goes through the data without a step for each of these that it has, in this order. These
#: passes are its last epochs, or with the habit "outside" loops after them.
STEPLESS = ["diverge", "by_hand", "fisher", "batchnorm"]
TRAINING_EPOCHS = 3
DIVERGENCE = "LoopWarning: run 'run' has passed an epoch without a step"
SEEDS = int(os.environ.get("HABIT_SEEDS", 8))


class Crash(Exception):
    pass


def compare(script, number, expected, live, stored):
    """Takes three plain models, of the run or day with this number."""
    script.note(f"live {number}", live)
    script.expect(f"stored {number}", stored, live)
    pairs = zip(expected.state_dict().values(), live.state_dict().values())
    script.require(all(torch.allclose(*pair, atol=1e-5) for pair in pairs), "the model differs from plain PyTorch's")


def new_model(seed, habits=()):
    torch.manual_seed(seed)
    rows = np.int64(ROWS) if "numpy" in habits else ROWS
    activation = nn.Sequential(nn.BatchNorm1d(3), nn.Tanh()) if "batchnorm" in habits else nn.Tanh()
    return nn.Sequential(nn.Embedding(rows, 3), nn.Dropout(0.2), nn.Linear(3, 3), activation, nn.Linear(3, 1))


def habits_of(seed):
    """Each pair of seeds covers all habits."""
    dice = random.Random(seed // 2)
    habits = {*dice.sample(HABITS, len(HABITS))[seed % 2 :: 2], LOADERS[seed % 4]}
    habits.update(dice.sample(STEPLESS, len(STEPLESS))[seed % 2 :: 2])
    if seed // 4 % 2:
        habits.add("optimizer_clears")
    # Early stopping would leave out the last epochs.
    if "patience" in habits:
        habits.add("outside")
    return habits


def adagrad(parameters, rate):
    return torch.optim.Adagrad(parameters, lr=rate, initial_accumulator_value=0.1)


def first_group(model, habits):
    apart = [model[4].weight] * ("group" in habits) + [model[4].bias] * ("second" in habits)
    return [one for one in model.parameters() if not any(one is other for other in apart)]


def loss_of(model, ids):
    return (model(ids) - ids[:, None] % 3).pow(2).mean()


def data_of(run, habits, day):
    ids, size = IDS.roll(day), 8 - 2 * day
    if "rewinding" in habits:
        return Rewinding(ids, size)
    if "stream" in habits:
        draw = np.random.default_rng(day).choice
        return run.keep(torch.from_numpy(draw(ids, size)) for _ in itertools.count())
    collate = (lambda ids: (torch.stack(ids) + torch.randint(2, ())) % ROWS) if "noise" in habits else None
    order = {"sampler": DistributedSampler(ids, 1, 0)} if "sampler" in habits else {"shuffle": "shuffle" in habits}
    return DataLoader(ids, size, collate_fn=collate, **order)


def batches_of(run, habits, day, loader):
    batches = run.batches(loader, limit=3 + day if "stream" in habits else None)
    return ahead(batches) if "ahead" in habits else batches


def pass_without_steps(run, habits, habit, batches, point):
    model = run.module.train()
    run.state["fisher"] = 0.0
    if habit == "batchnorm":
        model[3][0].reset_running_stats()
    for ids in batches:
        model.zero_grad()
        with torch.set_grad_enabled(habit != "batchnorm"):
            loss = loss_of(run.model, ids)
        if habit != "batchnorm":
            (loss * math.nan if habit == "diverge" else loss).backward()
        if habit == "fisher":
            run.state["fisher"] += model[4].weight.grad.square().sum().item()
        if habit == "by_hand":
            with torch.no_grad():
                model[4].weight -= 0.05 * model[4].weight.grad
        if run.batch == 1:
            point()
        if "ahead" in habits:
            run.commit()
    # A gradient that stays keeps the run from committing. A restart would repeat the pass after a load of the best.
    if habit != "fisher" or "best" in habits:
        model.zero_grad()
        if "optimizer_clears" in habits:
            run.optimizer.zero_grad()
    run.state["scores"].append(run.state["fisher"])


def one_day(run, habits, day, point, checkpoint):
    """One day of training. `point` may crash."""
    model, state = run.module, run.state
    torch.manual_seed(day)
    loader = data_of(run, habits, day)
    model[2].requires_grad_("unfreeze" not in habits)
    second = [run.keep(adagrad([model[4].bias], 0.05))] if "second" in habits else []
    schedulers = [CosineAnnealingLR(one, 4) for one in second]
    schedulers += [StepLR(run.optimizer, 1, 0.7) for _ in range((1 + day) * ("schedule" in habits))]
    state.update(best=math.inf, bad=0)
    scores = state["scores"] = []
    stepless = [one for one in STEPLESS if one in habits]
    last_epochs = [] if "outside" in habits else stepless
    model.zero_grad()
    for epoch in run.epochs(TRAINING_EPOCHS + len(last_epochs), data=loader):
        if "patience" in habits and state["bad"]:
            break
        if "sampler" in habits:
            loader.sampler.set_epoch(7 - epoch)
        if epoch >= TRAINING_EPOCHS:
            habit = last_epochs[epoch - TRAINING_EPOCHS]
            pass_without_steps(run, habits, habit, batches_of(run, habits, day, loader), point)
            continue
        if epoch == 1 and "unfreeze" in habits:
            model[2].requires_grad_(True)
        if epoch == 1 and "group" in habits:
            run.optimizer.add_param_group({"params": [model[4].weight], "lr": 0.02})
        if epoch == 2 and "rewind" in habits:
            model.load_state_dict(state["weights"])
        if epoch == 1 and "rebuild" in habits:
            run.rebuild_optimizer(lr=0.04, keep_table_state=True)
        state["sum"] = 0.0
        model.train(), point()
        for ids in batches_of(run, habits, day, loader):
            loss = loss_of(run.model, ids)
            loss.backward(), point()
            state["sum"] += loss.item()
            if "accumulate" not in habits or run.batch % 2 or run.batch == 2 + day:
                for optimizer in (run.optimizer, *second):
                    optimizer.step(), point()
                model.zero_grad(), run.optimizer.zero_grad()
            is_last = "limit" in habits and run.batch == 1
            if "ahead" in habits:
                run.commit(last=is_last), point()
            if is_last:
                break
        for scheduler in schedulers:
            scheduler.step()
        if "checkpoint" in habits:
            checkpoint(f"day-{day}-epoch-{epoch}"), point()
        trained = copy.deepcopy(model.state_dict())
        if "swap" in habits:
            model.load_state_dict({key: 0.9 * one for key, one in run.materialize().state_dict().items()}), point()
        with torch.no_grad():
            # The first epoch is the best, so loading it changes something.
            scores += [group["lr"] for one in (run.optimizer, *second) for group in one.param_groups[-1:]]
            scores += [state["sum"], loss_of(model.eval(), IDS).item() + 10 * epoch]
        if "swap" in habits:
            model.load_state_dict(trained)
        state["bad"] += scores[-1] >= state["best"]
        if scores[-1] < state["best"]:
            state.update(best=scores[-1], weights=trained)
        point()
    if "best" in habits:
        model.load_state_dict(state["weights"]), point()
    for habit in stepless if "outside" in habits else ():
        if "sampler" in habits:
            loader.sampler.set_epoch(1)
        pass_without_steps(run, habits, habit, batches_of(run, habits, day, loader), point)
    return scores


class Plain:
    """The members of `Run` in plain PyTorch. `slots` carries the optimizers' state from day to day."""

    def __init__(self, model, habits, rate, slots):
        self.model, self.module, self.state, self._slots = model, model, {}, slots
        self._is_manual = "ahead" in habits
        self.optimizer = self.keep(adagrad(first_group(model, habits), rate))

    def keep(self, kept):
        if isinstance(kept, torch.optim.Optimizer):
            kept.state.update({one: self._slots.setdefault(one, own) for one, own in kept.state.items()})
        return kept

    def rebuild_optimizer(self, lr, keep_table_state):
        for group in self.optimizer.param_groups:
            group["lr"] = lr
        for one, slots in self.optimizer.state.items():
            if one is not self.model[0].weight:
                slots["sum"].fill_(0.1)

    def commit(self, last=False):
        self.batch += 1

    def epochs(self, count, data):
        return range(count)

    def batches(self, loader, limit):
        self.batch = 0
        for batch in itertools.islice(loader, limit):
            yield batch
            self.batch += not self._is_manual

    def materialize(self):
        return self.module


def seeds(count):
    return {"each": {str(seed): {"seed": seed} for seed in range(count)}, "quick": list(map(str, range(count)))[:4]}


@program(**seeds(SEEDS))
def one_run(script, seed):
    """Trains one run on one or two days."""

    def point():
        if dice.random() < 0.15:
            raise dice.choice([Crash, KeyboardInterrupt])

    def start(day, rate, point, accept=()):
        """Returns the scores and the live model, or None after an interruption."""

        def local(_):
            some = first_group(model, habits)
            return Wrapper(some, lambda inner: adagrad(inner, rate)) if "wrapper" in habits else adagrad(some, rate)

        model = new_model(0, habits)
        rule = es.Adagrad(lr=rate, initial_accumulator=0.1)
        options = {"directory": directory, "local": local, "commit": "manual" if "ahead" in habits else "auto"}
        options.update(start_from=pretrained if "start_from" in habits else None, stage="later" if day else None)
        options["overlap"] = OVERLAPS[int(4 * dice.random())]
        own = es.connect(cluster.endpoints, namespace=cluster.namespace)
        with own, contextlib.suppress(Crash, KeyboardInterrupt):
            with est.Run(own, "run", model, rule, accept=accept, **options) as run:
                if "load" in habits:
                    model.load_state_dict(pretrained)
                point()
                scores = one_day(run, habits, day, point, lambda name: own.checkpoint(f"file://{directory}/all", name))
            return scores, run.materialize()

    def is_diverged():
        return json.loads(script.ctl("--output=json", "run", "show", "run").stdout)["problem"] == "diverged"

    cluster = script.cluster
    directory = script.scratch
    habits = habits_of(seed)
    script.note("habits", sorted(habits))
    dice = random.Random(seed)
    pretrained = new_model(1, habits).state_dict()
    expected = new_model(bool(habits & {"load", "start_from"}), habits)
    slots = {}
    diverges = "diverge" in habits and "outside" not in habits
    if diverges:
        script.expect_warning(DIVERGENCE)
    for day, rate in enumerate([0.1, 0.03][: 1 + ("days" in habits)]):
        scores = one_day(Plain(expected.train(), habits, rate, slots), habits, day, lambda: None, lambda name: None)
        found, live = next(filter(None, (start(day, rate, point) for _ in range(200))))
        script.require(np.allclose(found, scores, rtol=0, atol=1e-4), "the scores differ from plain PyTorch's")
        # A finished run cannot compare these kinds of data.
        again, same = start(day, rate, lambda: None, ["data"] if habits & {"rewinding", "stream"} else [])
        script.require((again, digest_of(same)) == (found, digest_of(live)), "a finished script changes its run")
        compare(script, day, expected, live, est.materialize(est.load(cluster, "run", new_model(2, habits))))
    script.expect("is diverged", eventually(is_diverged, 10 * diverges), diverges)


@program(**seeds(SEEDS // 2))
def runs_that_share_objects(script, seed):
    """One process trains several runs from the same data, rule, weights and generator. A crash loses all of these."""

    def sweep(open_run, point):
        sampler = Seeded() if seed % 2 else DistributedSampler(IDS, 1, 0)
        loader, noise = DataLoader(IDS, 12, sampler=sampler), torch.Generator().manual_seed(seed)
        rule, pretrained, results = es.Adagrad(lr=0.1, initial_accumulator=0.1), new_model(1).state_dict(), []
        for number, (offset, has_own_loader) in enumerate(plans):
            data = DataLoader(IDS, 8, sampler=sampler) if has_own_loader else loader
            with open_run(f"run{number}", rule, pretrained) as run:
                run.keep(noise), torch.manual_seed(number)
                for epoch in run.epochs(2, data=None):
                    if offset or isinstance(run, Plain):
                        sampler.set_epoch(offset + epoch)
                    for ids in run.batches(data, limit=None):
                        point(), (loss_of(run.model, ids) * torch.rand((), generator=noise)).backward()
                        run.optimizer.step(), run.optimizer.zero_grad()
            results.append(run.materialize())
        return results

    def in_pytorch(name, rule, pretrained):
        return contextlib.nullcontext(Plain(new_model(1), (), 0.1, {}))

    def on_cluster(name, rule, pretrained):
        options = {"local": lambda some: adagrad(some, 0.1), "overlap": OVERLAPS[int(4 * dice.random())]}
        return est.Run(cluster, name, new_model(0), rule, start_from=pretrained, directory=directory, **options)

    def point():
        if dice.random() < 0.15:
            raise Crash

    def start():
        with contextlib.suppress(Crash):
            return sweep(on_cluster, point)

    dice = random.Random(seed)
    # A run can tell an earlier choice of the script from a new one only for PyTorch's sampler.
    offsets = [0, 0, 5] if seed % 2 else dice.sample([0, 0, 5], 3)
    plans = [(offset, dice.random() < 0.3) for offset in offsets]
    cluster = script.cluster
    directory = script.scratch
    models = next(filter(None, (start() for _ in range(200))))
    for number, (expected, live) in enumerate(zip(sweep(in_pytorch, lambda: None), models)):
        compare(script, number, expected, live, est.materialize(est.load(cluster, f"run{number}", new_model(2))))
