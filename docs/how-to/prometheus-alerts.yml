# Alert rules about raylaunch's runs. Add this file to `rule_files` in Prometheus's configuration.
groups:
- name: raylaunch
  rules:
  # The first two alerts need a scrape_interval of 15s or less, because Ray drops a run's gauges 20 s after its end.
  - alert: RaylaunchFailed
    expr: max by (run_id) (max_over_time(ray_raylaunch_phase{phase="failed"}[30m])) == 1
    for: 0m
    annotations:
      summary: 'Run {{ $labels.run_id }} has failed: see `raylaunch status {{ $labels.run_id }}`'
  - alert: RaylaunchVanished
    # A run in the phase "stopping" doesn't count, because `ray job stop` kills its driver.
    expr: >-
      max by (run_id) (last_over_time(ray_raylaunch_phase{phase=~"waiting|starting|setting-up|training|saving|re-forming"}[30m])) == 1
      unless on (run_id) last_over_time(ray_raylaunch_phase[5m])
    for: 0m
    annotations:
      summary: Run {{ $labels.run_id }} has vanished without an outcome, so its driver or that node is lost
  - alert: RaylaunchNoSteps
    # The second condition excludes a run that has just waited or re-formed, because it made no steps then either.
    expr: time() - ray_raylaunch_last_step_timestamp_seconds > 900 and on (run_id) min_over_time(ray_raylaunch_phase{phase="training"}[15m]) == 1
    for: 0m
    annotations:
      summary: 'Run {{ $labels.run_id }} has made no step for 15 minutes: see `raylaunch stacks {{ $labels.run_id }}`'
  - alert: RaylaunchWaits
    expr: ray_raylaunch_phase{phase="waiting"} == 1
    for: 30m
    annotations:
      summary: Run {{ $labels.run_id }} has waited for capacity in the cluster for 30 minutes
  - alert: RaylaunchSetsUp
    expr: ray_raylaunch_phase{phase="setting-up"} == 1
    for: 30m
    annotations:
      summary: Run {{ $labels.run_id }} has made no step in the 30 minutes since its restart
  - alert: RaylaunchKeepsFailing
    # delta() would extrapolate a young run's two failures to more than three.
    expr: ray_raylaunch_recoveries - min_over_time(ray_raylaunch_recoveries[1h]) >= 3
    for: 0m
    annotations:
      summary: 'Run {{ $labels.run_id }} has failed three times within an hour: see `raylaunch status {{ $labels.run_id }}`'
