"""`tiny_llama.py FOLDER` saves a tiny random Llama with a tokenizer, in place of a pretrained model."""

import sys

from transformers import LlamaConfig, LlamaForCausalLM

from tests.frameworks.programs.trainer_scenarios import tokenizer

config = LlamaConfig(vocab_size=64, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2)
LlamaForCausalLM(config).save_pretrained(sys.argv[1])
tokenizer().save_pretrained(sys.argv[1])
