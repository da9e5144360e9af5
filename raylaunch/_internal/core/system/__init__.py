"""Low-level access to the host: environment variables, directories, Linux system calls and the CUDA driver.

The driver, the agents and the workers all use these modules. None of the modules imports torch, or loads Ray at import
time, so they are cheap to use in any process. They cover these independent topics:

- Environment variables. `options/user_env.py` decides which variables are copied or may be set by the user.
  `env.py` builds on it to compute the environment of a worker and a rank. `temporary_env.py` changes `os.environ`,
  and `environ_reads.py` counts its reads.
  `inheritance.py` decides which variables and import paths a rank inherits from the driver.
  `masking.py` removes the values of secret variables from messages.
- Files. `paths.py` and `run_folders.py` define where a run stores its files on a node. Other users can often write to
  these locations, so the files are opened through `shared_folders.py`. `optional_files.py` reads other files.
  `file_clocks.py` translates the times of a file server.
- Starting Ray. `own_ray.py` has the settings of a Ray that raylaunch starts, and `auth_token.py` provides its token.
  `ray_limits.py` fits that Ray into `ulimit`.
- Forks. `user_forks.py` keeps signal handlers and Ray's objects from harming the processes that a program forks.
- Linux. `procfs.py` describes processes, `pidfds.py` waits for them, and `process_control.py` changes this process.
  `cgroups.py` reads the limits of memory and CPUs, and `descriptors.py` has the calls for files and sockets.
  `libc.py` calls the C library for these modules.
- Thin wrappers. `cuda_driver.py` wraps libcuda, `background.py` and `hidden_threads.py` wrap
  background tasks and threads, `import_hooks.py` observes imports, and `versions.py` reads the libraries' versions.
  `timer.py` calls a function if a block takes unexpectedly long, and `host_names.py` resolves names.
  `pinned_calls.py` starts a Ray task or actor on a chosen node.
"""
