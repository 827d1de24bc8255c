"""Seeded lives of a run: stages that change its model, kills, forks, promotions and rewinds.

Each day must end with the bits of a run that has only trained the same days.
"""

import itertools
import os
import random
import signal
import sys

import forks
import pytest
from daily_models import RULE, Day, loaded, resize, tables_of, train
from test_run import team  # noqa: F401

import evershard as es
from evershard import rewriting
from evershard._local_state.table import StateTable
from evershard._run.stored import cursor, description

# ruff: noqa: F811
DAYS = 4


def days_of(seed):
    dice = random.Random(seed)

    def rules():
        dynamic = {"unbounded": True, "initializer": es.Normal(std=0.1), "admission": es.Admission(dice.randint(1, 2))}
        return dice.choice(
            [{}, {"table_dtype": "bf16"}, *({**dynamic, "eviction": es.Eviction(steps_to_live=n)} for n in (2, 5))]
        )

    rule = es.SparseAdam(lr=0.01) if seed % 4 == 3 else RULE
    days = [Day(1, rule=rule, convert=rules(), is_meta=dice.random() < 0.5, migrate={"": resize})]
    while len(days) < DAYS:
        day, new = days[-1], f"of{len(days)}"
        tables = {
            key: dim + (dice.random() < 0.3) for key, dim in day.tables.items() if key == "user" or dice.random() < 0.6
        }
        heads = tuple(key for key in day.heads if key == "first" or dice.random() < 0.6)
        gone = [
            *(f"tables.{key}" for key in day.tables.keys() - tables),
            *(f"heads.{key}" for key in {*day.heads} - {*heads}),
        ]
        changes = {"migrate": {"": resize, **dict.fromkeys(gone)}}
        changes["tables"] = {**tables, new: 2} if dice.random() < 0.6 else tables
        changes["heads"] = (*heads, new) if dice.random() < 0.4 else heads
        changes["rule"] = dice.choice([day.rule, day.rule, RULE, es.SGD(lr=0.05), es.RMSprop(lr=0.01)])
        changes["convert"] = rules() if dice.random() < 0.4 else day.convert
        days.append(day.next(**changes))
    return days


def main(endpoints, namespace, name, home, seed, index, kill_at):
    """Trains a day, and is killed before or after one of its changes to the cluster."""

    def watched(function):
        def call(*arguments, **options):
            point()
            result = function(*arguments, **options)
            point()
            return result

        return call

    def point():
        if next(points) == int(kill_at):
            os.kill(os.getpid(), signal.SIGKILL)

    points = itertools.count()
    for owner, method in [(es.Worker, "tick"), (StateTable, "write"), (rewriting, "copy_rows"), (es.Table, "assign")]:
        setattr(owner, method, watched(getattr(owner, method)))
    cluster = es.connect(endpoints, namespace=namespace)
    print(train(cluster, days_of(int(seed))[int(index)], name, directory=home, harmless=["*"]))


def require_one_model(cluster, name, days):
    """The description and the tables are those of the stage that the job has committed."""
    (job,) = (one for one in cluster.jobs() if one["name"] == name)
    day = days[cursor.decode(job["workers"][0]["cursor"]).stage]
    expected = {f"{name}.tables.{key}": dim for key, dim in day.tables.items()}
    assert description.stored(cluster, name)["tables"] == sorted(expected)
    assert {one: cluster.table(one).dim for one in cluster.tables() if one.startswith(f"{name}.")} == expected


@pytest.mark.parametrize("seed", range(16))
def test_each_day_ends_as_without_faults(team, tmp_path, seed):
    def train_with_kills(name, index):
        for kill_at in (dice.randrange(36), dice.randrange(36)) if index else ():
            done = forks.run(__file__, ",".join(team.endpoints), team.namespace, name, home, seed, index, kill_at)
            assert done.returncode == -signal.SIGKILL or done.stdout == f"{expected[index]}\n", done
            require_one_model(team, name, days)
        assert train(team, days[index], name, directory=home) == expected[index]
        assert loaded(team, days[index], name) in expected[index]
        assert not any("draft" in table for table in tables_of(team))

    dice, days, home, url = random.Random(seed), days_of(seed), tmp_path / "host", (tmp_path / "saved").as_uri()
    with es.connect(team.endpoints, namespace=f"{team.namespace}-calm") as calm:
        expected = [train(calm, day) for day in days]
    events = dict(zip(dice.sample(range(1, DAYS), 2), ("fork", "rewind")))
    saved, index = {}, 0
    numbers = itertools.count()
    while index < DAYS:
        event = events.pop(index, None)
        if event == "fork":
            team.fork("daily", "trial", checkpoint=dice.choice([None, saved[index - 1]]), url=url)
            train_with_kills("trial", index)
            team.fork("trial", "daily", replace=True, url=url)
            # The checkpoints so far are of the run that was set aside.
            saved.clear()
        else:
            train_with_kills("daily", index)
        saved[index] = team.checkpoint(url, f"saved-{next(numbers)}")["name"]
        if event == "rewind":
            index = dice.choice([day for day in saved if day < index])
            team.rewind("daily", checkpoint=saved[index], url=url)
            assert train(team, days[index], directory=home) == expected[index]
        index += 1


if __name__ == "__main__":
    main(*sys.argv[1:])
