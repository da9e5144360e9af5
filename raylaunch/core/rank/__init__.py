"""What runs in a rank's process: environment, process group, and the function or command."""
