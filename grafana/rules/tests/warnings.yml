# The alerts that are based on the nodes' warnings: when each one starts and ends, and when it must not fire.
rule_files: [../recording.yml, ../alerts.yml]
# Recording rules first: promtool takes groups in random order, and between two looks a sample is older than it still sees.
group_eval_order: [a3-recording, a3-availability, a3-service, a3-healing, a3-storage, a3-clocks, a3-membership, a3-process]
evaluation_interval: 30s
tests:
  - name: A3NodeCrashing fires without flickering, and ends
    interval: 1m
    input_series:
      - {series: 'a3_node_warning{job="a3", instance="n1", cause="crashes"}', values: '0 1 stale 1 stale 1 0x10'}
    alert_rule_test:
      - {eval_time: 30s, alertname: A3NodeCrashing, exp_alerts: []}
      - eval_time: 1m
        alertname: A3NodeCrashing
        exp_alerts:
          - exp_labels: {severity: critical, job: a3, instance: n1}
            exp_annotations:
              summary: 'n1 keeps crashing'
              description: 'n1 has crashed at least three times within an hour, and has not run for ten minutes since.'
              runbook_url: docs/runbooks/node-down.md
      - eval_time: 2m30s
        alertname: A3NodeCrashing
        exp_alerts:
          - exp_labels: {severity: critical, job: a3, instance: n1}
            exp_annotations:
              summary: 'n1 keeps crashing'
              description: 'n1 has crashed at least three times within an hour, and has not run for ten minutes since.'
              runbook_url: docs/runbooks/node-down.md
      - {eval_time: 7m30s, alertname: A3NodeCrashing, exp_alerts: []}
  - name: A3NodeCrashing stays quiet for another warning
    interval: 1m
    input_series:
      - {series: 'a3_node_warning{job="a3", instance="n1", cause="crashes"}', values: '0x10'}
      - {series: 'a3_node_warning{job="a3", instance="n1", cause="http-insecure"}', values: '1x10'}
    alert_rule_test:
      - {eval_time: 5m, alertname: A3NodeCrashing, exp_alerts: []}
  - name: A3TokenRefused fires after two minutes, once for all nodes, and ends
    interval: 1m
    input_series:
      - {series: 'a3_token_warning{job="a3", instance="n1", token="shop", cause="revoked"}', values: '0 1x3 0x5'}
      - {series: 'a3_token_warning{job="a3", instance="n2", token="shop", cause="revoked"}', values: '0 1 0x5'}
    alert_rule_test:
      - {eval_time: 2m30s, alertname: A3TokenRefused, exp_alerts: []}
      - eval_time: 3m
        alertname: A3TokenRefused
        exp_alerts:
          - exp_labels: {severity: critical, job: a3, token: shop, cause: revoked}
            exp_annotations:
              summary: 'The access token shop is refused: revoked'
              description: 'For at least two minutes, a node has refused every request with the access token shop.'
              runbook_url: docs/runbooks/token-refused.md
      - {eval_time: 5m, alertname: A3TokenRefused, exp_alerts: []}
  - name: A3TokenRefused stays quiet for a token that still works
    interval: 1m
    input_series:
      - {series: 'a3_token_warning{job="a3", instance="n1", token="shop", cause="expiring"}', values: '1x10'}
    alert_rule_test:
      - {eval_time: 5m, alertname: A3TokenRefused, exp_alerts: []}
  - name: A3TokenExpires fires after a minute, and ends
    interval: 1m
    input_series:
      - {series: 'a3_token_warning{job="a3", instance="n1", token="shop", cause="expiring"}', values: '0 1 1 1 0x5'}
    alert_rule_test:
      - {eval_time: 1m30s, alertname: A3TokenExpires, exp_alerts: []}
      - eval_time: 2m
        alertname: A3TokenExpires
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, token: shop}
            exp_annotations:
              summary: 'The access token shop is about to expire'
              description: 'A client uses the access token shop, which is near the end of its life. a3 token ls shows when it expires.'
              runbook_url: docs/runbooks/token-refused.md
      - {eval_time: 4m, alertname: A3TokenExpires, exp_alerts: []}
  - name: A3TokenExpires stays quiet for a token that has expired
    interval: 1m
    input_series:
      - {series: 'a3_token_warning{job="a3", instance="n1", token="shop", cause="expired"}', values: '1x10'}
    alert_rule_test:
      - {eval_time: 5m, alertname: A3TokenExpires, exp_alerts: []}
  - name: A3DiskLost fires at once, and ends
    interval: 1m
    input_series:
      - {series: 'a3_node_warning{job="a3", instance="n1", cause="empty-directory"}', values: '0 1 1 0x5'}
    alert_rule_test:
      - {eval_time: 30s, alertname: A3DiskLost, exp_alerts: []}
      - eval_time: 1m
        alertname: A3DiskLost
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1, cause: empty-directory}
            exp_annotations:
              summary: 'n1 has lost the data on its disk: empty-directory'
              description: 'n1 started with an empty or outdated data directory, and had to fetch its slots again. Its volume may not be mounted.'
              runbook_url: docs/runbooks/database-set-aside.md
      - {eval_time: 3m, alertname: A3DiskLost, exp_alerts: []}
  - name: A3DiskLost stays quiet for a database that was set aside, which has its own alert
    interval: 1m
    input_series:
      - {series: 'a3_node_warning{job="a3", instance="n1", cause="database-set-aside"}', values: '1x10'}
    alert_rule_test:
      - {eval_time: 5m, alertname: A3DiskLost, exp_alerts: []}
  - name: A3BackupOverdue fires five minutes after 26 hours, and ends
    interval: 1m
    input_series:
      - {series: 'a3_cluster_backup_age_seconds{job="a3", instance="n1"}', values: '93540+60x9 5+60x5'}
      - {series: 'a3_cluster_backup_age_seconds{job="a3", instance="n2"}', values: '0x15'}
    alert_rule_test:
      - {eval_time: 6m30s, alertname: A3BackupOverdue, exp_alerts: []}
      - eval_time: 7m
        alertname: A3BackupOverdue
        exp_alerts:
          - exp_labels: {severity: warning, job: a3}
            exp_annotations:
              summary: 'The backups of the cluster have stopped'
              description: 'The last complete backup finished 1d 2h 6m 0s ago.'
              runbook_url: docs/runbooks/backup-overdue.md
      - {eval_time: 10m, alertname: A3BackupOverdue, exp_alerts: []}
  - name: A3BackupOverdue stays quiet without any backup
    interval: 1m
    input_series:
      - {series: 'a3_cluster_backup_age_seconds{job="a3", instance="n1"}', values: '0x20'}
    alert_rule_test:
      - {eval_time: 15m, alertname: A3BackupOverdue, exp_alerts: []}
  - name: A3BackupOverdue stays quiet if only one node has missed the last backup
    interval: 1m
    input_series:
      - {series: 'a3_cluster_backup_age_seconds{job="a3", instance="n1"}', values: '99000+60x20'}
      - {series: 'a3_cluster_backup_age_seconds{job="a3", instance="n2"}', values: '5+60x20'}
    alert_rule_test:
      - {eval_time: 15m, alertname: A3BackupOverdue, exp_alerts: []}
  - name: A3ChangeStalled fires at once, and ends
    interval: 1m
    input_series:
      - {series: 'a3_node_warning{job="a3", instance="n1", cause="change-stalled"}', values: '0 1 1 0x5'}
      - {series: 'a3_node_warning{job="a3", instance="n2", cause="change-stalled"}', values: '0x10'}
    alert_rule_test:
      - {eval_time: 30s, alertname: A3ChangeStalled, exp_alerts: []}
      - eval_time: 1m
        alertname: A3ChangeStalled
        exp_alerts:
          - exp_labels: {severity: warning, job: a3}
            exp_annotations:
              summary: 'A topology change has stalled'
              description: 'A topology change has made no progress for three minutes, and no other can start. a3 change shows what it is waiting for.'
              runbook_url: docs/runbooks/change-stalled.md
      - {eval_time: 3m, alertname: A3ChangeStalled, exp_alerts: []}
  - name: A3ChangeStalled stays quiet for a long change that advances
    interval: 1m
    input_series:
      - {series: 'a3_node_warning{job="a3", instance="n1", cause="change-stalled"}', values: '0x30'}
      - {series: 'a3_change_age_seconds{job="a3", instance="n1"}', values: '0+60x30'}
    alert_rule_test:
      - {eval_time: 25m, alertname: A3ChangeStalled, exp_alerts: []}
  - name: A3SettingUnsafe fires after five minutes, and ends
    interval: 1m
    input_series:
      - {series: 'a3_node_warning{job="a3", instance="n1", cause="http-insecure"}', values: '0 1x6 0x5'}
    alert_rule_test:
      - {eval_time: 5m30s, alertname: A3SettingUnsafe, exp_alerts: []}
      - eval_time: 6m
        alertname: A3SettingUnsafe
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1, cause: http-insecure}
            exp_annotations:
              summary: 'A setting on n1 weakens a promise: http-insecure'
              description: 'For five minutes, n1 has run with a setting that weakens security or durability, or that differs from the other members.'
              runbook_url: docs/runbooks/setting-unsafe.md
      - {eval_time: 8m, alertname: A3SettingUnsafe, exp_alerts: []}
  - name: A3SettingUnsafe stays quiet while a rolling restart changes the rules
    interval: 1m
    input_series:
      - {series: 'a3_node_warning{job="a3", instance="n1", cause="prefix-rules-differ"}', values: '0 1x3 0x10'}
    alert_rule_test:
      - {eval_time: 4m30s, alertname: A3SettingUnsafe, exp_alerts: []}
      - {eval_time: 7m, alertname: A3SettingUnsafe, exp_alerts: []}
  - name: A3NodeAlone fires after a minute, instead of the alert for disconnected peers, and ends
    interval: 1m
    input_series:
      - {series: 'a3_mesh_peer_connected{job="a3", instance="n1", peer="n2"}', values: '1 stale _x8 1x5'}
      - {series: 'a3_mesh_peer_connected{job="a3", instance="n2", peer="n1"}', values: '1 0x8 1x5'}
      - {series: 'a3_node_ready{job="a3", instance="n1"}', values: '1x15'}
      - {series: 'a3_node_ready{job="a3", instance="n2"}', values: '1x15'}
    alert_rule_test:
      - {eval_time: 1m30s, alertname: A3NodeAlone, exp_alerts: []}
      - eval_time: 2m
        alertname: A3NodeAlone
        exp_alerts:
          - exp_labels: {severity: critical, job: a3, instance: n1}
            exp_annotations:
              summary: 'n1 has formed a cluster of its own'
              description: 'The clients of n1 do not see the keys of the other nodes. It has probably started without SEEDS on an empty data directory.'
              runbook_url: docs/runbooks/node-alone.md
      - {eval_time: 8m, alertname: A3MeshPeerDisconnected, exp_alerts: []}
      - {eval_time: 10m, alertname: A3NodeAlone, exp_alerts: []}
  - name: A3NodeAlone stays quiet for a single node, and for one that waits to join it
    interval: 1m
    input_series:
      - {series: 'a3_node_ready{job="a3", instance="n1"}', values: '1x10'}
      - {series: 'a3_node_ready{job="a3", instance="n2"}', values: '0x10'}
    alert_rule_test:
      - {eval_time: 5m, alertname: A3NodeAlone, exp_alerts: []}
