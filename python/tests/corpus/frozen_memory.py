"""Frozen layers in unusual memory, or with unusual writers. A restart and a reader must get what the script had."""

import contextlib
import copy
import os
import signal

import torch
from torch import nn
from torch.utils.data import DataLoader

import evershard as es
import evershard.torch as est
from corpus import program
from corpus.frozen_layers import new_tuned
from corpus.parts import BATCHES, RULE, loss_of, open_run, sgd, step, train


def in_a_fork(script, write):
    assert script.wait(script.start(write)) == [0]


def shared_with_a_writer(script, layer):
    layer.share_memory()
    return lambda: in_a_fork(script, lambda: layer.weight.data[500].add_(0.01))


def private_from_a_writer(script, layer):
    return lambda: in_a_fork(script, lambda: layer.weight.data.zero_())


def mapped_from_a_file(script, layer):
    path = script.scratch / f"base-{os.urandom(4).hex()}.pt"
    torch.save(layer.state_dict(), path)
    layer.load_state_dict(torch.load(path, mmap=True), assign=True)
    return lambda: (path.unlink(missing_ok=True), layer.weight.data[500].add_(0.01))


def read_from_a_file(script, layer):
    def read():
        with open(script.scratch / "row", "w+b", buffering=0) as file:
            file.write(layer.weight[3].numpy().tobytes())
            file.seek(0)
            file.readinto(layer.weight[500].numpy())

    return read


def loaded_again(script, layer):
    return lambda: layer.load_state_dict({key: one * 0.5 for key, one in layer.state_dict().items()})


def allocated_again(script, layer):
    def replace():
        values = (layer.weight * 0.5).numpy().copy()
        layer.weight.data = torch.empty(0)
        layer.weight.data = torch.tensor(values)

    return replace


def transposed(script, layer):
    layer.weight.data = layer.weight.data.T.contiguous().T
    return lambda: layer.weight.data[-1, -1].add_(1)


def changed_and_changed_back(script, layer):
    return lambda: layer.weight.data.neg_()


MEMORIES = (
    shared_with_a_writer,
    private_from_a_writer,
    mapped_from_a_file,
    read_from_a_file,
    loaded_again,
    allocated_again,
    transposed,
    changed_and_changed_back,
)


@program(each={one.__name__: {"prepare": one} for one in MEMORIES})
def is_killed_after_a_write(script, prepare):
    def start(name, kill_at=None):
        model = new_tuned()
        write = prepare(script, model[4])
        with open_run(script, model, name) as run:
            for _ in run.epochs(4):
                for ids in run.batches(BATCHES):
                    if run.step == kill_at:
                        os.kill(os.getpid(), signal.SIGKILL)
                    step(run, loss_of(run.model, ids))
                    if run.step in (2, 13):
                        write()
        return run.materialize()

    script.expect("killed", script.wait(script.start(start, "run", 13)), [-signal.SIGKILL])
    restarted = start("run")
    script.expect("model", restarted, start("calm"))
    script.expect_stored(new_tuned(base=2), like=restarted)


@program()
def keeps_an_average_beside_forked_workers(script):
    def start(name, stop_at=None):
        model = new_tuned()
        average = copy.deepcopy(model[3:]).requires_grad_(False)
        with contextlib.suppress(KeyboardInterrupt), open_run(script, model, name) as run:
            run.keep(average)
            loader = DataLoader(BATCHES, batch_size=None, num_workers=1, multiprocessing_context="fork")
            for _ in run.epochs(3):
                for ids in run.batches(loader):
                    if run.step == stop_at:
                        raise KeyboardInterrupt
                    step(run, loss_of(run.model, ids))
                    for mean, one in zip(average.parameters(), model[3:].parameters()):
                        mean.data.lerp_(one.data, 0.1)
        return average

    start("run", stop_at=7)
    script.expect("average", start("run"), start("calm"))


@program()
def goes_through_the_life_of_a_run(script):
    """Each start builds other frozen layers than the run has."""
    cluster = script.cluster
    url = (script.scratch / "checkpoints").as_uri()
    with open_run(script, new_tuned()) as run:
        train(run, 1)
    first = run.materialize()
    cluster.checkpoint(url, "first")

    with open_run(script, new_tuned(base=1)) as run:
        train(run, 1)
        for ids in run.batches(BATCHES):
            step(run, loss_of(run.model, ids))
            run.module[4].weight.data *= 0.9
    script.expect_stored(new_tuned(base=2), like=run.materialize(), name="changed")

    cluster.rewind("run", checkpoint="first", url=url)
    script.expect_stored(new_tuned(base=2), like=first, name="rewound")
    with open_run(script, new_tuned(base=3), "heir", start_from="run") as heir:
        train(heir, 1)
    with open_run(script, new_tuned(base=4), fresh=True) as run:
        train(run, 1)
    script.expect_stored(new_tuned(base=2), like=run.materialize(), name="fresh")
    script.expect_stored(new_tuned(base=2), like=heir.materialize(), run="heir", name="heir")
    script.note("tables", sorted(cluster.tables()))

    with es.connect(script.endpoints, namespace=script.namespace + "b") as other:
        other.restore(url, "first", from_namespace=script.namespace)
        script.expect("copy", est.materialize(est.load(other, "run", new_tuned(base=2))), first)
        other.remove_job("run")


@program()
def has_other_frozen_layers_on_each_rank(script):
    def main(rank):
        for stop_at in (3, None):
            own = new_tuned(base=rank if stop_at else 5)[4]
            with contextlib.suppress(KeyboardInterrupt), open_run(script, new_tuned()) as run:
                run.keep(own)
                for _ in run.epochs(3):
                    for ids in run.batches(BATCHES[rank::2]):
                        if run.step == stop_at:
                            raise KeyboardInterrupt
                        step(run, loss_of(run.model, ids))
        script.expect(f"layer of rank {rank}", own, new_tuned(base=rank)[4])

    script.expect("exit codes", script.ranks(main), [0, 0])


@program()
def freezes_tensors_of_other_types(script):
    def build(seed):
        model = new_tuned(base=seed)
        values = torch.rand(1 << 17)
        kinds = (torch.bfloat16, torch.float8_e4m3fn, torch.int8, torch.bool, torch.complex64)
        tensors = [*(values.to(one) for one in kinds), values[1:], values.half()[1:]]
        model[1].constants = nn.ParameterList(nn.Parameter(one, requires_grad=False) for one in tensors)
        return model

    for seed in range(2):
        with est.Run(script.cluster, "run", build(seed), RULE, local=sgd, directory=script.scratch) as run:
            train(run, 1 + seed)
    script.expect("constants", run.module[1].constants, build(0)[1].constants)
    script.expect_stored(build(2), like=run.materialize())
