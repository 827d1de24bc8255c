"""Scripts for the ``Trainer`` of transformers that are close to its known mistakes, and correct."""

import contextlib
import multiprocessing

import torch

import evershard as es
import evershard.torch as est
from corpus import program

TRAINER = {"needs": ["transformers", "accelerate"]}
RULE = es.SGD(lr=0.3)
EMBEDDING = "model.embed_tokens.weight"


def new_model():
    import transformers

    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=48, **sizes))


def new_trainer(script, model, count=10, given=None, **arguments):
    import transformers

    rows = torch.randint(5, 48, (count, 6), generator=torch.Generator().manual_seed(0))
    options = {"optim": "sgd", "learning_rate": RULE.lr, "per_device_train_batch_size": 2, "save_strategy": "no"}
    options = {**options, "use_cpu": True, "report_to": [], "disable_tqdm": True, **arguments}
    data = [{"input_ids": one, "labels": one} for one in rows]
    arguments = transformers.TrainingArguments(str(script.scratch / "output"), **options)
    return transformers.Trainer(model, arguments, train_dataset=data, eval_dataset=data[:2], **given or {})


def rows_of(model):
    return model.state_dict()[EMBEDDING]


def train(script, trainer, resume=None):
    est.run_trainer(script.cluster, "run", trainer, RULE)
    trainer.train(resume)
    return est.materialize(trainer.model)


@program(
    **TRAINER,
    each={
        "after_a_step": {"hook": "on_step_end", "resumes": False, "is_lasting": False},
        "after_a_step_and_resumes": {"hook": "on_step_end", "resumes": True, "is_lasting": False},
        "after_an_epoch": {"hook": "on_epoch_end", "resumes": True, "is_lasting": False},
        "on_metrics": {"hook": "on_evaluate", "resumes": True, "is_lasting": False},
        "by_the_step": {"hook": "on_step_end", "resumes": True, "is_lasting": True},
    },
)
def is_started_again_after_its_own_stop(script, hook, resumes, is_lasting):
    import transformers

    def check(args, state, control, **_):
        calls.append(state.global_step)
        control.should_training_stop |= state.global_step >= 2 if is_lasting else len(calls) == 2

    results = []
    for start in range(2):
        calls = []
        callback = transformers.TrainerCallback()
        setattr(callback, hook, check)
        trainer = new_trainer(script, new_model(), given={"callbacks": [callback]}, eval_strategy="steps", eval_steps=2)
        results.append(train(script, trainer, resume=resumes and start > 0))
        script.note("steps", trainer.state.global_step)
    script.expect("weights", results[1], results[0])
    script.expect_stored(new_model(), like=results[0])


@program(**TRAINER, each={"list": {"is_stream": False}, "stream": {"is_stream": True}})
def exports_after_its_own_stop(script, is_stream):
    """The second start only wants the model. Its data comes in another order, or has been used up."""
    import transformers

    class Stop(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= state.global_step == 3

    class Rows(torch.utils.data.Dataset):
        def __init__(self, read):
            self.read = read

        def __len__(self):
            return 10

        def __getitem__(self, at):
            return self.read(at)

    class Queue(torch.utils.data.IterableDataset):
        def __iter__(self):
            while waiting:
                yield waiting.pop()

    results = []
    waiting = list(new_trainer(script, new_model()).train_dataset)
    for start in range(2):
        trainer = new_trainer(script, new_model(), given={"callbacks": [Stop()]}, max_steps=20)
        trainer.train_dataset = Queue() if is_stream else Rows(lambda at, start=start: waiting[at - start])
        results.append(train(script, trainer))
        script.note(f"after start {start}", [trainer.state.global_step, trainer.state.epoch, len(waiting)])
    script.expect("weights", results[1], results[0])
    script.expect_stored(new_model(), like=results[0])


@program(**TRAINER)
def exports_on_a_smaller_device(script):
    first = train(script, new_trainer(script, new_model()))
    smaller = new_trainer(script, new_model(), per_device_train_batch_size=1, gradient_accumulation_steps=2)
    script.expect("weights", train(script, smaller), first)


@program(**TRAINER)
def seeds_its_collator_for_each_epoch(script):
    import transformers

    class Collator(transformers.TrainerCallback):
        def __init__(self, crash_at):
            self.crash_at = crash_at
            self.generator = torch.Generator()

        def __call__(self, samples):
            ids = torch.stack([one["input_ids"] for one in samples])
            return {"input_ids": ids - torch.randint(5, ids.shape, generator=self.generator), "labels": ids}

        def on_epoch_begin(self, args, state, control, **_):
            self.generator.manual_seed(int(state.epoch))

        def on_step_begin(self, args, state, control, **_):
            if state.global_step == self.crash_at:
                raise MemoryError

    def start(name, crash_at=None):
        collator = Collator(crash_at)
        trainer = new_trainer(script, new_model(), given={"data_collator": collator, "callbacks": [collator]})
        est.run_trainer(script.cluster, name, trainer, RULE)
        with contextlib.suppress(MemoryError):
            trainer.train()
            return est.materialize(trainer.model)

    start("run", crash_at=7)
    script.expect("weights", start("run"), start("calm"))


@program(**TRAINER)
def gives_the_table_its_own_group(script):
    model = new_model()
    groups = [
        {"params": [one for key, one in model.named_parameters() if key != EMBEDDING]},
        {"params": [model.get_parameter(EMBEDDING)], "lr": RULE.lr},
    ]
    trained = train(script, new_trainer(script, model, given={"optimizers": (torch.optim.SGD(groups, lr=0.1), None)}))
    script.note("weights", trained)
    script.require(not torch.equal(rows_of(trained), rows_of(new_model())), "the table is untrained")


@program(**TRAINER)
def tunes_the_layers_with_a_later_trainer(script):
    model = new_model()
    first = train(script, new_trainer(script, model))
    model.model.embed_tokens.requires_grad_(False)
    new_trainer(script, model).train()
    script.note("weights", est.materialize(model))
    script.expect("rows", rows_of(est.materialize(model)), rows_of(first))


@program(**TRAINER)
def adds_an_epoch_with_more_data(script):
    train(script, new_trainer(script, new_model(), num_train_epochs=1))
    trainer = new_trainer(script, new_model(), count=14, num_train_epochs=2)
    script.note("weights", train(script, trainer))
    script.expect("steps", trainer.state.global_step, 12)


@program(**TRAINER)
def masks_with_a_seed(script):
    import tokenizers
    import transformers

    # The collator takes any other process for a loader's worker.
    multiprocessing.current_process().name = "MainProcess"
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(at): at for at in range(48)}, "2"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", mask_token="1")
    collator = transformers.DataCollatorForLanguageModeling(tokenizer, mlm_probability=0.6, seed=3)
    trainer = new_trainer(script, new_model(), given={"data_collator": collator}, eval_strategy="steps", eval_steps=2)
    script.note("weights", train(script, trainer))


@program(**TRAINER, each={"from_the_file": {"is_direct": True}, "through_a_model": {"is_direct": False}})
def loads_an_old_checkpoint_beside_the_run(script, is_direct):
    import safetensors.torch

    last = train(script, new_trainer(script, new_model(), save_strategy="epoch"))
    folder = script.scratch / "output" / "checkpoint-5"
    older = type(last).from_pretrained(folder)
    other = est.convert(new_model(), script.cluster, RULE, name="run", if_exists="resume")
    state = safetensors.torch.load_file(folder / "model.safetensors") if is_direct else older.state_dict()
    other.load_state_dict(state, strict=not is_direct)  # A strict load refuses to skip the file's rows.
    script.expect("rows", rows_of(est.materialize(other)), rows_of(last if is_direct else older))
