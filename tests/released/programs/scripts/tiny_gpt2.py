"""Writes a tiny GPT-2 into the folder in which `from_pretrained` looks for distilgpt2 before it downloads."""

import string

from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

FOLDER = "distilbert/distilgpt2"

vocabulary = {word: index for index, word in enumerate(["unknown", "the", "of", *string.punctuation])}
tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="unknown"))
tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(FOLDER)
config = GPT2Config(vocab_size=len(vocabulary), n_positions=96, n_embd=32, n_layer=1, n_head=2)
GPT2LMHeadModel(config).save_pretrained(FOLDER)
