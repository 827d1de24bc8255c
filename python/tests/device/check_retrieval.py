"""Evaluation, writes and negatives of an unbounded table whose rows a run trains on an accelerator."""

import torch
from on_device import DEVICE
from test_unwritten_rows import ASKED, OPEN, RULE, SEEN, Pair, learn

import evershard.torch as est


def test_the_device_gives_the_results_of_the_host(small, name):
    def train(device):
        model, found = Pair().to(device), []
        with est.Run(small, name, model, RULE, convert=OPEN, fresh=True, harmless=["*"]) as run:
            for ids in run.batches(SEEN * 2):
                found.append(est.frequencies(model.item, ASKED))
                model.item.weight.data[ids] *= 0.9
                learn(run, ids.to(device))
                with torch.no_grad():
                    found.append(model.eval()(ASKED.to(device)).cpu())
                    model.item.weight[torch.tensor([1])] *= 0.5
                    found += [model.train(mode)(ASKED.to(device)).cpu() for mode in (False, True)]
        return found

    torch.testing.assert_close(train(DEVICE), train("cpu"))
