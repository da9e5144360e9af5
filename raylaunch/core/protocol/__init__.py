"""The messages between the processes of a run, and the files and sockets that carry them."""
