"""hash_ids against the output of `b2sum -l 64`."""

import numpy as np
import pytest

import evershard as es


def test_ids_are_stable():
    ids = es.hash_ids([["user:42", ""], ["é", b"user:42"]])
    assert ids.shape == (2, 2) and ids.dtype == np.int64
    assert ids.tobytes().hex() == "d9279b7cb3a5b282e4a6a0577479b2b4cb1abf8beff3192fd9279b7cb3a5b282"
    assert es.hash_ids("user:42") == es.hash_ids(np.array(["user:42"]))[0] == ids[0, 0]
    assert es.hash_ids([]).shape == (0,)
    with pytest.raises(TypeError, match="str or bytes"):
        es.hash_ids(["a", 1])
