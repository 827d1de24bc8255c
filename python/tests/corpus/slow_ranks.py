"""At the end of a loop, a rank waits for one that is slower or has more to evaluate."""

import time

from corpus import program
from corpus.parts import BATCHES, loss_of, new_model, open_run, train

#: A rank raises once another has stayed in an extra pass for 5 s, which it first checks after 1 s.
SECONDS = 8


@program(
    each={
        "slow": {"counts": (16, 16)},
        "longer": {"counts": (1, 16)},
        "one_batch": {"counts": (1, 1)},
    },
)
def evaluates_with_gradients_enabled(script, counts):
    def main(rank):
        with open_run(script) as run:
            train(run, 1)
            run.model.eval()
            run.module.register_forward_pre_hook(lambda *_: time.sleep(rank * SECONDS / counts[1]))
            losses = [loss_of(run.model, ids).item() for ids in run.batches(BATCHES[:1] * counts[rank])]
        script.expect(f"batches of rank {rank}", len(losses), counts[rank])
        if not rank:
            script.expect_stored(new_model(), like=run.materialize())

    script.expect("exit codes", script.ranks(main), [0, 0])
