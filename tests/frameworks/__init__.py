"""Tests with Transformers, Lightning and other training libraries."""
