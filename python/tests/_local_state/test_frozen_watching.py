"""How a rank notices that a frozen tensor has changed, also in memory that others can write. It needs no cluster."""

import contextlib
import hashlib
import mmap
import os

import numpy as np
import pytest
import torch

from evershard._local_state import pages
from evershard._local_state.frozen import watching
from evershard._local_state.frozen.checksums import checksums_of
from evershard._local_state.frozen.watching import Watcher

SIZE = 1 << 18
needs_pages = pytest.mark.skipif(pages.of_process() is None, reason="this kernel does not report written pages")


@pytest.fixture
def hashed(monkeypatch):
    """The tensors whose checksums the watchers have computed."""

    def note(tensors):
        found.extend(tensors)
        return checksums_of(tensors)

    found = []
    monkeypatch.setattr(watching, "checksums_of", note)
    return found


def watch(enter, **tensors):
    watcher = Watcher()
    enter(contextlib.closing(watcher))
    first = watcher.settled(tensors, 0, is_start=True)
    assert watcher.settled(tensors, 1) == first and first.keys() == tensors.keys()
    return lambda clock=2: [*watcher.settled(tensors, clock)]


def in_child(action):
    if not (pid := os.fork()):
        try:
            action()
        finally:
            os._exit(0)
    os.waitpid(pid, 0)


def test_the_checksum_is_the_stored_format():
    data = hashlib.shake_128(b"golden").digest(3 * (1 << 20) + 5)
    tensor = torch.frombuffer(bytearray(data), dtype=torch.uint8)
    assert checksums_of([tensor]) == ["0ad16eedae53cc23aabbdaa5f59092b8"]
    assert checksums_of([tensor[:7]]) == ["2dd8197baab4533e86382ea2fef49d78"]


def test_each_bit_and_the_size_change_the_checksum():
    draw, data = np.random.default_rng(0), torch.zeros(3 * (1 << 20) + 5, dtype=torch.uint8)
    seen = {*checksums_of([data, data[:-1]])}
    places = {0, len(data) - 1, len(data) - 6, *draw.integers(len(data), size=30).tolist()}
    for at in places:
        data[at] = 1 << int(draw.integers(8))
        seen.update(checksums_of([data]))
        data[at] = 0
    assert len(seen) == len(places) + 2


@needs_pages
def test_an_unwritten_tensor_is_not_read_again(enter, hashed):
    tensor = torch.rand(SIZE)
    settled = watch(enter, one=tensor, tied=tensor.detach())
    assert tensor.sum() > 0
    in_child(lambda: tensor.numpy().fill(0))
    assert settled() == ["one", "tied"] and len(hashed) == 1
    tensor.copy_(tensor.clone())
    assert settled(3) == settled(4) == ["one", "tied"] and len(hashed) == 2


def test_a_forked_process_does_not_hide_a_write_from_its_parent(enter):
    tensor = torch.rand(SIZE)
    settled = watch(enter, one=tensor)
    tensor.numpy()[SIZE // 2] = 5
    in_child(settled)
    assert settled() == []


def test_a_write_by_another_process_is_found(enter):
    tensor = torch.rand(SIZE).share_memory_()
    settled = watch(enter, one=tensor)
    in_child(lambda: tensor.numpy().__setitem__(SIZE // 2, 5))
    assert settled() == []


def test_a_write_through_another_shared_mapping_is_found(enter, tmp_path):
    """Its page is dirty already, so the file's times stay."""
    (path := tmp_path / "weights").write_bytes(bytes(SIZE))
    with path.open("r+b") as file:
        own, other = (torch.frombuffer(mmap.mmap(file.fileno(), 0), dtype=torch.uint8) for _ in range(2))
    other[SIZE // 2] = 1
    settled = watch(enter, one=own)
    other[SIZE // 2] = 2
    assert settled() == []


def test_a_write_to_a_mapped_file_is_found(enter, tmp_path):
    (path := tmp_path / "weights").write_bytes(bytes(SIZE))
    os.utime(path, (0, 0))
    with path.open("r+b", buffering=0) as file:
        tensor = torch.frombuffer(mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE), dtype=torch.uint8)
        settled = watch(enter, one=tensor)
        os.pwrite(file.fileno(), b"\1", SIZE // 2)
    assert tensor.any() and settled() == []


@needs_pages
def test_a_mapped_file_that_has_become_shorter_is_not_read(tmp_path):
    (path := tmp_path / "weights").write_bytes(bytes(SIZE))
    with path.open("r+b") as file:
        tensor = torch.frombuffer(mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE), dtype=torch.uint8)
        file.truncate(SIZE // 2)
    assert pages.of_process().protect([range(tensor.data_ptr() + 1, tensor.data_ptr() + SIZE - 1)]) == [None]


def test_discarded_pages_are_found(enter):
    memory = mmap.mmap(-1, SIZE, mmap.MAP_PRIVATE)
    tensor = torch.frombuffer(memory, dtype=torch.uint8).fill_(1)
    settled = watch(enter, one=tensor)
    memory.madvise(mmap.MADV_DONTNEED, SIZE // 2, mmap.PAGESIZE)
    assert not tensor.all() and settled() == []


def test_overlapping_tensors_and_two_watchers_each_find_a_write(enter):
    whole = torch.rand(SIZE)
    first = watch(enter, whole=whole, part=whole[SIZE // 4 :], strided=whole[::2], before=whole[: SIZE // 4])
    whole.numpy()[SIZE // 2] = 5
    second = watch(enter, whole=whole)
    assert first() == ["before"] and second() == ["whole"]
    whole.numpy()[SIZE // 2] = 6
    assert first(99) == ["before"] and second(99) == []


def test_an_interrupted_check_vouches_for_nothing(enter, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    tensor = torch.rand(SIZE)
    settled = watch(enter, one=tensor)
    tensor.numpy()[SIZE // 2] = 5
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(watching, "checksums_of", interrupt)
        settled()
    assert settled() == []


def test_a_tensor_that_keeps_changing_is_seldom_read(enter, hashed):
    tensor = torch.rand(SIZE // 8)
    settled = watch(enter, one=tensor)
    for clock in range(2, 300):
        tensor += 1
        assert settled(clock) == []
    assert len(hashed) < 10
    assert any(map(settled, range(300, 2000)))
