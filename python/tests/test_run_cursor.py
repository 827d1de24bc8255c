"""Each tick of a run records its position, from which it continues if its local state is lost."""

from test_run import IDS, backward, step, team, train  # noqa: F401

from evershard._run.position.cursor import Cursor, decode

# ruff: noqa: F811


def test_the_stored_format():
    cursor = Cursor(12, 0, 3, 1, -1, 2, 9, 4, 2, 0, 7, 1, [[3, 0, 5]])
    text = b"evershard.run step=12 epoch=0 batch=3 outer=1 loop=-1 when=2 label=9 leased_epochs=4 ranks=2 first=0 "
    text += b"last=7 stateful=1 items=[[3,0,5]]"
    assert cursor.encode() == text and decode(text + b" later=x") == cursor and cursor.moment == "broken"
    assert Cursor(0, None, 0).encode() == b"evershard.run step=0 batch=0"
    assert not any(map(decode, [b"", b"17", b"\xff", b"other step=1", b"evershard.run", b"evershard.run step="]))


def test_the_cursor_has_the_step_the_epoch_and_the_next_batch(team, tmp_path):
    def script(run, point):
        for epoch in run.epochs(2):
            for ids in run.batches(IDS.split(8)):
                if epoch or run.batch:
                    assert decode(run.optimizer.worker.cursor)[:3] == (run.step, epoch, run.batch)
                backward(run, ids), step(run)

    train(team, tmp_path, "run", script), train(team, tmp_path, "run", script, stage="next day", overlap=True)
    assert team.jobs()[0]["workers"][0]["cursor"].startswith(b"evershard.run step=12 epoch=2 batch=0 ")
