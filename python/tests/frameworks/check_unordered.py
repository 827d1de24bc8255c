"""The loaders of other libraries that `disorder_of` names do not repeat their order, and the others do."""

import pytest
import webdataset as wds
from accelerate.data_loader import prepare_data_loader
from torch.utils.data import DataLoader
from tqdm import tqdm

from evershard._torch.compat.unordered import disorder_of

PIPELINES = {
    "plain": lambda urls: wds.WebDataset(urls, shardshuffle=False),
    "shuffled": lambda urls: wds.WebDataset(urls, shardshuffle=False).shuffle(100),
    "seeded": lambda urls: wds.WebDataset(urls, shardshuffle=8, seed=1).shuffle(100, seed=1),
    "resampled": lambda urls: wds.WebDataset(urls, shardshuffle=False, resampled=True).with_epoch(64),
    "resampled by its seed": lambda urls: wds.DataPipeline(
        wds.ResampledShards(urls, 16, deterministic=True), wds.tarfile_to_samples()
    ),
}


@pytest.mark.parametrize("kind", PIPELINES)
@pytest.mark.parametrize("loader", [DataLoader, wds.WebLoader])
def test_webdataset(tmp_path, kind, loader):
    urls = [str(tmp_path / f"{shard}.tar") for shard in range(16)]
    for shard, url in enumerate(urls):
        with wds.TarWriter(url) as writer:
            for sample in range(4):
                writer.write({"__key__": f"{shard}-{sample}", "txt": "text"})
    loaders = [loader(PIPELINES[kind](urls), batch_size=None) for _ in range(2)]
    first, second = ([sample["__key__"] for sample in one] for one in loaders)
    assert (disorder_of(loaders[0]) is None) == (first == second) == (kind not in ("shuffled", "resampled"))


@pytest.mark.parametrize("wrap", [prepare_data_loader, lambda loader: tqdm(loader, disable=True)])
def test_a_wrapper_does_not_hide_its_loader(wrap):
    found = [disorder_of(wrap(DataLoader(range(8), num_workers=2, in_order=one))) for one in (True, False)]
    assert found[0] is None and "in_order=False" in found[1][0]
