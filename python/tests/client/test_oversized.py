"""A request above a size limit is refused, and not retried until the deadline."""

import pytest

import evershard as es


def test_requests_above_the_message_limit_raise_too_large(small, tmp_path):
    url, large = tmp_path.as_uri(), "x" * (9 << 20)
    calls = [
        lambda: small.drop_table(large),
        lambda: small.checkpoint(url, "large", metadata={"notes": large}),
        lambda: small.restore(url, "large", tables=[large]),
    ]
    for call in calls:
        with pytest.raises(es.TooLarge, match="size limit"):
            call()


def test_too_much_metadata_is_refused_before_a_checkpoint_is_written(small, tmp_path):
    for metadata in ({"notes": "x" * (1 << 20)}, {str(key): "" for key in range(1001)}):
        with pytest.raises(es.TooLarge, match="metadata"):
            small.checkpoint(tmp_path.as_uri(), "large", metadata=metadata)
    assert not list(tmp_path.iterdir())
