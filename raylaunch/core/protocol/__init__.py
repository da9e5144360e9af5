"""What two kinds of processes share: messages, the control page, paths and environment variables."""
