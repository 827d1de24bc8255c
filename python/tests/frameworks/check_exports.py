"""The saves and loads of transformers, PEFT and sentence-transformers keep the rows of large tables."""

import copy

import pytest
import torch
import transformers
from torch import nn
from torch_models import ADAGRAD, ROWS, adagrad, assert_same, batch

import evershard as es
import evershard.torch as est
from evershard._frameworks.transformers import hugging_face
from evershard._torch.tables import made_up

pytestmark = pytest.mark.filterwarnings("error::evershard.EvershardWarning")


@pytest.fixture
def cluster(binary):
    with es.local(1, 1, durability="memory") as cluster:
        yield cluster
    made_up._known.clear()


def bert(kind=transformers.BertModel):
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    return kind(transformers.BertConfig(vocab_size=ROWS, max_position_embeddings=8, **sizes))


def convert(model, cluster, target=None):
    est.convert(model, cluster, ADAGRAD, if_exists="resume", max_pull_bytes=0)
    if target is not None:
        est.include_tables(model, target / "tables")
    return est.Optimizer(model, local=adagrad(model))


def train(model, optimizer, steps, loss_of=lambda model, ids: model(ids)[0].sin().sum()):
    for step in steps:
        loss_of(model, batch(step)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return est.materialize(model)


@pytest.mark.parametrize("has_checkpoints", [False, True])
@pytest.mark.parametrize("shard_bytes", [400, 10**9])
def test_a_saved_model_has_its_rows(cluster, tmp_path, has_checkpoints, shard_bytes):
    model = bert()
    optimizer = convert(model, cluster, tmp_path if has_checkpoints else None)
    trained = train(model, optimizer, range(2))
    model.save_pretrained(tmp_path / "saved", max_shard_size=shard_bytes)
    loaded = transformers.AutoModel.from_pretrained(tmp_path / "saved")
    assert_same(loaded, trained)
    train(model, optimizer, [2])
    model.load_state_dict(loaded.state_dict())
    assert_same(model, trained)


@pytest.mark.parametrize("shard_bytes", [400, 10**9])
def test_a_file_without_rows_never_randomizes_a_table(cluster, tmp_path, monkeypatch, shard_bytes):
    """Release 0.7.0 wrote such files without a warning."""
    model = bert(transformers.BertForSequenceClassification)
    optimizer = convert(model, cluster, tmp_path)
    trained = train(model, optimizer, range(2))
    with pytest.raises(ValueError, match="its state_dict= has none"):
        model.save_pretrained(tmp_path / "saved", state_dict=model.state_dict(), max_shard_size=shard_bytes)
    with monkeypatch.context() as patch:
        patch.setattr(hugging_face, "_check_given_state", lambda *_: None)
        model.save_pretrained(tmp_path / "saved", state_dict=model.state_dict(), max_shard_size=shard_bytes)
    train(model, optimizer, [2])
    model.bert.load_state_dict(transformers.AutoModel.from_pretrained(tmp_path / "saved").state_dict())
    assert_same(model.bert, trained.bert)
    loaded = type(model).from_pretrained(tmp_path / "saved")
    with pytest.raises(ValueError, match="would start from random rows"):
        est.Run(cluster, "model", loaded, ADAGRAD, local=torch.optim.Adagrad, fresh=True)
    est.convert(loaded, cluster, ADAGRAD, if_exists="resume")
    assert_same(loaded, trained)


def test_a_model_of_the_hub_mixin_never_randomizes_a_table(cluster, tmp_path):
    from huggingface_hub import PyTorchModelHubMixin

    class Model(nn.Module, PyTorchModelHubMixin):
        def __init__(self, device=None):
            super().__init__()
            self.words = nn.Embedding(ROWS, 4, device=device)

        def forward(self, ids):
            return self.words(ids)

    model = Model("meta")
    optimizer = convert(model, cluster, tmp_path)
    trained = train(model, optimizer, range(2))
    with pytest.warns(es.StateWarning, match="names a checkpoint"):
        model.save_pretrained(tmp_path / "saved", config={"device": "cpu"})
    train(model, optimizer, [2])
    model.load_state_dict(Model.from_pretrained(tmp_path / "saved", device="cpu").state_dict())
    assert_same(model, trained)


@pytest.mark.parametrize("has_checkpoints", [False, True])
@pytest.mark.parametrize("kind", ["modules_to_save", "target_modules"])
def test_an_adapter_has_its_rows(cluster, tmp_path, has_checkpoints, kind):
    peft = pytest.importorskip("peft")
    options = {"target_modules": ["query"], kind: ["word_embeddings"]}
    model = peft.get_peft_model(bert(), peft.LoraConfig(**options))
    optimizer = convert(model, cluster, tmp_path if has_checkpoints else None)
    expected = train(model, optimizer, range(2)).eval()(batch(0))[0]
    model.save_pretrained(tmp_path / "saved")
    loaded = peft.PeftModel.from_pretrained(bert(), tmp_path / "saved")
    torch.testing.assert_close(loaded(batch(0))[0], expected)
    train(model, optimizer, [2])
    model.load_adapter(tmp_path / "saved", "default")
    torch.testing.assert_close(model.eval()(batch(0))[0], expected)


@pytest.mark.parametrize("method", ["save", "save_pretrained"])
def test_a_static_embedding_resumes(cluster, tmp_path, method):
    library = pytest.importorskip("sentence_transformers")
    import tokenizers
    from sentence_transformers.sentence_transformer.modules import StaticEmbedding

    def loss_of(model, ids):
        texts = [" ".join(map(str, row)) for row in ids.tolist()]
        return model(model.preprocess(texts))["sentence_embedding"].sin().sum()

    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(at): at for at in range(ROWS)}, "0"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    model = library.SentenceTransformer(modules=[StaticEmbedding(tokenizer, embedding_dim=4)], device="cpu")
    plain = copy.deepcopy(model)
    optimizer = convert(model, cluster, tmp_path)
    train(model, optimizer, range(2), loss_of)
    getattr(model, method)(str(tmp_path / "saved"), create_model_card=False)
    slots = copy.deepcopy(optimizer.state_dict())
    train(model, optimizer, [9], loss_of)
    # This is how its trainer resumes.
    model.load_state_dict(library.SentenceTransformer(str(tmp_path / "saved"), device="cpu").state_dict())
    optimizer.load_state_dict(slots)
    assert_same(train(model, optimizer, range(2, 4), loss_of), train(plain, adagrad(plain), range(4), loss_of))


def test_gemmas_scaled_embedding_trains_and_saves(cluster, tmp_path):
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "head_dim": 4, "num_key_value_heads": 1}
    model = transformers.Gemma3TextModel(transformers.Gemma3TextConfig(vocab_size=ROWS, num_attention_heads=2, **sizes))
    plain = copy.deepcopy(model)
    est.convert(model, cluster, ADAGRAD, subclasses=True, max_pull_bytes=0)
    train(model, est.Optimizer(model, local=adagrad(model)), range(2))
    model.save_pretrained(tmp_path)
    assert_same(transformers.AutoModel.from_pretrained(tmp_path), train(plain, adagrad(plain), range(2)))
