"""Seeded scripts that combine users' habits. Interrupted anywhere, they end like plain PyTorch, and never warn.

HABIT_SEEDS sets how many scripts run.
"""

import contextlib
import copy
import itertools
import math
import os
import random

import numpy as np
import pytest
import torch
from test_run import IDS, ROWS, Crash, team, weights  # noqa: F401
from test_run_commits import ahead
from test_run_protocols import Rewinding, Seeded, Wrapper
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR, StepLR
from torch.utils.data import DataLoader, DistributedSampler

import evershard as es
import evershard.torch as est

HABITS = "start_from load days shuffle noise accumulate unfreeze group second schedule swap best rewind limit patience"
HABITS = [*HABITS.split(), "checkpoint", "ahead", "rebuild", "wrapper", "numpy"]
#: Each script also has one of these kinds of data.
LOADERS = ["loader", "rewinding", "sampler", "stream"]
SEEDS = int(os.environ.get("HABIT_SEEDS", 4))


def new_model(seed, rows=ROWS):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Embedding(rows, 3), nn.Dropout(0.2), nn.Linear(3, 3), nn.Tanh(), nn.Linear(3, 1))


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


def script(run, habits, day, point, checkpoint):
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
    for epoch in run.epochs(3, data=loader):
        if "patience" in habits and state["bad"]:
            break
        if epoch == 1 and "unfreeze" in habits:
            model[2].requires_grad_(True)
        if epoch == 1 and "group" in habits:
            run.optimizer.add_param_group({"params": [model[4].weight], "lr": 0.02})
        if epoch == 2 and "rewind" in habits:
            model.load_state_dict(state["weights"])
        if epoch == 1 and "rebuild" in habits:
            run.rebuild_optimizer(lr=0.04, keep_table_state=True)
        if "sampler" in habits:
            loader.sampler.set_epoch(7 - epoch)
        state["sum"] = 0.0
        model.train(), point()
        batches = run.batches(loader, limit=3 + day if "stream" in habits else None)
        for ids in ahead(batches) if "ahead" in habits else batches:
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

    def commit(self, last):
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


@pytest.mark.parametrize("seed", range(SEEDS))
def test_an_interrupted_script_ends_like_plain_pytorch(team, tmp_path, seed):  # noqa: F811
    def point():
        if dice.random() < 0.15:
            raise dice.choice([Crash, KeyboardInterrupt])

    def start(day, rate, point):
        def local(_):
            some = first_group(model, habits)
            return Wrapper(some, lambda inner: adagrad(inner, rate)) if "wrapper" in habits else adagrad(some, rate)

        model = new_model(0, np.int64(ROWS) if "numpy" in habits else ROWS)
        rule = es.Adagrad(lr=rate, initial_accumulator=0.1)
        options = {"directory": tmp_path, "local": local, "commit": "manual" if "ahead" in habits else "auto"}
        options.update(start_from=pretrained if "start_from" in habits else None, stage="later" if day else None)
        options["overlap"] = dice.random() < 0.5
        own = es.connect(team.endpoints, namespace=team.namespace)
        with own, contextlib.suppress(Crash, KeyboardInterrupt), est.Run(own, "run", model, rule, **options) as run:
            if "load" in habits:
                model.load_state_dict(pretrained)
            point()
            return script(run, habits, day, point, lambda name: own.checkpoint(f"file://{tmp_path}/saved", name))

    # Each pair of seeds covers all habits.
    habits = set(random.Random(seed // 2).sample(HABITS, len(HABITS))[seed % 2 :: 2]) | {LOADERS[seed % 4]}
    if torch.__version__.startswith("1."):
        habits.discard("group")  # Its Adagrad has no state for an added group.
    dice, pretrained, slots = random.Random(seed), new_model(1).state_dict(), {}
    expected = new_model(bool(habits & {"load", "start_from"}))
    for day, rate in enumerate([0.1, 0.03][: 1 + ("days" in habits)]):
        scores = script(Plain(expected.train(), habits, rate, slots), habits, day, lambda: None, lambda name: None)
        found = next(filter(None, (start(day, rate, point) for _ in range(200))))
        assert found == pytest.approx(scores, abs=1e-4), sorted(habits)
        assert start(day, rate, lambda: None) == found, "a finished script changes nothing"
        torch.testing.assert_close(weights(est.materialize(est.load(team, "run", new_model(2)))), weights(expected))


@pytest.mark.parametrize("seed", range(SEEDS))
def test_runs_that_share_objects_end_like_plain_pytorch(team, tmp_path, seed):  # noqa: F811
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
        return weights(*results)

    def in_pytorch(name, rule, pretrained):
        return contextlib.nullcontext(Plain(new_model(1), (), 0.1, {}))

    def on_cluster(name, rule, pretrained):
        options = {"local": lambda some: adagrad(some, 0.1), "overlap": dice.random() < 0.5}
        return est.Run(team, name, new_model(0), rule, start_from=pretrained, directory=tmp_path, **options)

    def point():
        if dice.random() < 0.15:
            raise Crash

    def start():
        with contextlib.suppress(Crash):
            return [sweep(on_cluster, point)]

    dice = random.Random(seed)
    # A run can tell an earlier choice of the script from a new one only for PyTorch's sampler.
    offsets = [0, 0, 5] if seed % 2 else dice.sample([0, 0, 5], 3)
    plans = [(offset, dice.random() < 0.3) for offset in offsets]
    (found,) = next(filter(None, (start() for _ in range(200))))
    torch.testing.assert_close(found, sweep(in_pytorch, lambda: None))
