"""The driver's side of a run: reserves resources, carries out commands, writes the journal and shows output."""
