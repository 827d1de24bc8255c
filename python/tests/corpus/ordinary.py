"""Correct scripts that resemble habits which raise."""

import contextlib
import copy

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

import evershard as es
import evershard.torch as est
from corpus import program
from corpus.parts import BATCHES, IDS, RULE, loss_of, new_model, open_run, sgd, step, train


@program(quick=True, each={"tables": {"part": "tables"}, "layers": {"part": "layers"}, "all": {"part": "all"}})
def logs_a_rate_by_position_and_lowers_a_part(script, part):
    with open_run(script) as run:
        optimizer = run.optimizer
        for _ in run.epochs(2):
            for ids in run.batches(BATCHES):
                step(run, loss_of(run.model, ids))
            script.require(optimizer.param_groups[0]["lr"] * optimizer.param_groups[-1]["lr"] > 0, "a rate is 0")
            if part == "tables":
                groups = optimizer.table_groups
            else:
                groups = (optimizer.local_optimizer if part == "layers" else optimizer).param_groups
            for group in groups:
                group["lr"] = max(group["lr"] / 2, 0.04)
    rates = [0.1 if part == "layers" else 0.04, 0.05 if part == "tables" else 0.04]
    script.expect("rates", [group["lr"] for group in optimizer.param_groups], rates)
    script.expect_stored(new_model(), like=run.materialize())


@program(quick=True)
def logs_its_loss_after_the_step(script):
    with open_run(script) as run:
        run.after_step(lambda: script.require(loss_of(run.model, IDS).isfinite(), "no loss"))
        run.after_step(lambda: script.require(run.module[0].weight[IDS[:2]].norm() > 0, "no rows"))
        for ids in run.batches(BATCHES):
            step(run, loss_of(run.model, ids))
    with open_run(script, name="calm") as calm:
        train(calm, 1)
    script.expect_stored(new_model(), like=calm.materialize())


@program(quick=True)
def steps_a_second_optimizer_of_other_layers(script):
    with open_run(script) as run:
        critic = run.keep(nn.Linear(1, 1))
        second = run.keep(sgd(critic.parameters()))
        for ids in run.batches(BATCHES):
            second.zero_grad()
            critic(run.model(ids).detach()).square().mean().backward()
            second.step()
            step(run, loss_of(run.model, ids))
    script.note("critic", critic)
    script.expect_stored(new_model(), like=run.materialize())


@program(quick=True)
def copies_its_model_before_each_start(script):
    """The first start fails, and the second one finishes the run that the third one extends."""

    def start(name, epochs, fails=False):
        with contextlib.suppress(MemoryError), open_run(script, name=name) as run:
            average = run.keep(AveragedModel(run.materialize()))
            run.after_step(lambda: average.update_parameters(run.model))
            train(run, epochs)
            if fails:
                raise MemoryError
        return average

    start("run", 1, fails=True)
    start("run", 2)
    script.expect("average", start("run", 3), start("calm", 3))


@program(quick=True)
def initializes_a_new_table_and_resumes_it_later(script):
    model = est.convert(new_model(), script.cluster, RULE)
    nn.init.normal_(model[0].weight, std=0.1)
    model[0].weight.data[0] = 0
    optimizer = est.Optimizer(model, local=sgd(model.parameters()))
    loss_of(model, IDS).backward()
    optimizer.step()
    model[0].weight.data.clamp_(-0.1, 0.1)
    trained = copy.deepcopy(est.materialize(model)[0])
    with es.connect(script.endpoints, namespace=script.namespace) as cluster:
        again = est.convert(new_model(), cluster, RULE, if_exists="resume")
        script.expect("rows", est.materialize(again)[0], trained)


@program(quick=True, each={"meta": {"device": "meta"}, "unbounded": {"device": "cpu"}})
def leaves_generated_rows_to_the_default(script, device):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(len(IDS), 4, padding_idx=1, device=device), nn.Linear(4, 1))
    with open_run(script, model, convert={"unbounded": device == "cpu"}) as run:
        train(run, 1)
    script.note("output", run.module(IDS))
