"""A small language model with a large embedding, whose ``Trainer`` continues exactly after a restart.

It needs ``pip install 'transformers==5.27.*' 'accelerate==1.16.*'``, and downloads nothing.

    evershard dev --dir data &
    python examples/transformers_job.py --endpoints "$(cat data/endpoints)"

The model predicts the next token from embeddings of pairs of tokens, so that table is far larger than its other layers.
Kill it at any point, and start it again. At the end it prints a digest of all weights, which is the same either way.
The lines that differ from plain transformers are marked.
"""

from __future__ import annotations

import argparse
import hashlib

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

import evershard as es  # 1
import evershard.torch as est  # 2

LENGTH = 32
HELD_OUT = 64


def make_samples(count: int, tokens: int) -> list[dict[str, torch.Tensor]]:
    """Sequences in which the last two tokens determine the next. Each input is the number of such a pair."""
    successor = torch.randint(tokens, (tokens * tokens,))
    text = torch.randint(tokens, (count, LENGTH + 1))
    for at in range(2, LENGTH + 1):
        text[:, at] = successor[text[:, at - 2] * tokens + text[:, at - 1]]
    return [{"input_ids": one[:-1] * tokens + one[1:], "labels": one[1:]} for one in text]


def make_model(tokens: int) -> LlamaForCausalLM:
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=tokens, tie_word_embeddings=False, **sizes))
    model.set_input_embeddings(torch.nn.Embedding(tokens * tokens, sizes["hidden_size"]))
    return model


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--endpoints", required=True, help="comma-separated server addresses")
    parser.add_argument("--name", default="transformers-example", help="name of the run, and of its output directory")
    parser.add_argument("--steps", type=int, default=400, help="optimizer steps")
    parser.add_argument("--samples", type=int, default=4096, help="training sequences")
    parser.add_argument("--tokens", type=int, default=256, help="distinct tokens; the table has a row for each pair")
    options = parser.parse_args()

    set_seed(0)
    samples = make_samples(HELD_OUT + options.samples, options.tokens)
    model = make_model(options.tokens)
    arguments = TrainingArguments(
        options.name,
        max_steps=options.steps,
        per_device_train_batch_size=8,
        gradient_accumulation_steps=2,
        learning_rate=0.01,
        warmup_steps=0.05,
        logging_steps=0.25,
        eval_strategy="steps",
        save_steps=0.25,
        save_total_limit=2,
        load_best_model_at_end=True,
        use_cpu=not torch.cuda.is_available(),
    )
    trainer = Trainer(model, arguments, train_dataset=samples[HELD_OUT:], eval_dataset=samples[:HELD_OUT])
    cluster = es.connect(options.endpoints)
    est.run_trainer(cluster, options.name, trainer, es.Adagrad(lr=1.0))  # 3
    trainer.train()
    trainer.save_model()
    if trainer.is_world_process_zero():
        weights = b"".join(one.cpu().numpy().tobytes() for one in est.materialize(model).state_dict().values())
        print(f"done after {trainer.state.global_step} steps, with weights {hashlib.sha256(weights).hexdigest()[:16]}")
        print(f"the best validation loss, {trainer.state.best_metric:.4f}, is in {trainer.state.best_model_checkpoint}")


if __name__ == "__main__":
    main()
