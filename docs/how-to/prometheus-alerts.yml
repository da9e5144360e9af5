# Alert rules about raylaunch's runs. Add this file to `rule_files` in Prometheus's configuration.
groups:
- name: raylaunch
  rules:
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
