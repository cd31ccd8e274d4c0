# Alert rules for zabfs. Scrape each cluster as one job whose name starts with "zabfs".
# Only the leader exports zabfs_cluster_*, so those rules aggregate the server away and outlive a change of leader.
groups:
  - name: zabfs
    rules:
      - alert: ZabfsProcessUnreachable
        expr: up{job=~"zabfs.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped."
          description: The process is down or stalled. Its log has the cause.

      - alert: ZabfsNoLeader
        expr: max by (job) (zabfs_zab_is_leader) == 0 or (max by (job) (up{job=~"zabfs.*"}) * 0 unless max by (job) (zabfs_zab_is_leader))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No metadata server leads, so calls wait.
          description: Start a majority of the metadata servers, and check the network between them.

      - alert: ZabfsMetadataServerDown
        expr: max by (job, metadata_server) (zabfs_cluster_metadata_server_up) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Metadata server {{ $labels.metadata_server }} is down or out of sync.
          description: The quorum tolerates one failure less. Start the server, or replace it.

      - alert: ZabfsFrequentElections
        expr: max by (job) (changes(zabfs_zab_epoch[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: The metadata leader changed {{ $value }} times in 15 minutes.
          description: Look for stalled disks, starved processors and packet loss on the metadata servers.

      - alert: ZabfsMetadataDiskSlow
        expr: histogram_quantile(0.99, rate(zabfs_zab_disk_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Metadata server {{ $labels.server }} takes {{ $value | humanizeDuration }} to sync its log.
          description: Every change waits for a majority of these disks. Give the server a disk of its own.

      - alert: ZabfsMetadataDiskNearlyFull
        expr: zabfs_metadata_disk_free_bytes < 1024 * 1024 * 1024
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Metadata server {{ $labels.server }} has only {{ $value | humanize1024 }}B of free disk.
          description: A leader refuses new files below --space-reserve, and a follower stops when its disk is full.

      - alert: ZabfsDataServerDown
        expr: max by (job, data_server) (zabfs_cluster_data_server_up + zabfs_cluster_data_server_maintenance) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Data server {{ $labels.data_server }} is down.
          description: Start it, or forget it with 'zabfs data remove' once its data is copied.

      - alert: ZabfsMaintenanceForgotten
        expr: max by (job, data_server) (zabfs_cluster_data_server_maintenance) == 1
        for: 12h
        labels: {severity: warning}
        annotations:
          summary: The host of data server {{ $labels.data_server }} has been in maintenance for 12 hours.
          description: Its data is not copied elsewhere if it is down. Run 'zabfs maintenance off'.

      - alert: ZabfsGroupsUnavailable
        expr: sum by (job, pool) (max by (job, pool, state) (zabfs_cluster_groups{state=~"down|uncertain|undersized|peering"})) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} placement groups of pool {{ $labels.pool }} take no writes."
          description: Start the data servers that 'zabfs status' names.

      - alert: ZabfsStripesUnreadable
        expr: max by (job, pool, state) (zabfs_cluster_cold_bytes{state=~"unavailable|lost"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanize1024 }}B of pool {{ $labels.pool }} have too few fragments."
          description: Start the data servers that are down. 'zabfs fsck' names the files.

      - alert: ZabfsStripesDegraded
        expr: max by (job, pool) (zabfs_cluster_cold_bytes{state="degraded"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize1024 }}B of pool {{ $labels.pool }} lack fragments."
          description: Start or replace the disks that are down. 'zabfs pool show' says what may still be lost.

      - alert: ZabfsGroupsDegraded
        expr: max by (job, pool) (zabfs_cluster_groups{state="degraded"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} placement groups of pool {{ $labels.pool }} lack replicas."
          description: Start or add data servers; 'zabfs status' shows the recovery.

      - alert: ZabfsRecoveryStalled
        expr: max by (job) (zabfs_cluster_recovery_objects) > 0 unless max by (job) (zabfs_cluster_recovery_eta_seconds)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Recovery has {{ $value }} objects left, and part of it does not move.
          description: The target servers may be too full or unreachable.

      - alert: ZabfsDataServerNearlyFull
        expr: >-
          max by (job, data_server) (zabfs_cluster_data_server_used_bytes / zabfs_cluster_data_server_capacity_bytes)
          >= on (job) group_left max by (job) (zabfs_cluster_full_ratio{level="nearfull"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Data server {{ $labels.data_server }} is {{ $value | humanizePercentage }} full.
          description: Delete files, add a data server, or run 'zabfs data balance'.

      - alert: ZabfsPoolFull
        expr: max by (job, pool) (zabfs_cluster_pool_available_bytes) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Pool {{ $labels.pool }} is full, so writes fail with ENOSPC.
          description: Delete files or add a data server.

      - alert: ZabfsCorruptBlocks
        expr: increase(zabfs_data_corrupt_blocks_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: The disk of data server {{ $labels.server }} returned corrupt blocks.
          description: Other replicas repair them. Replace the disk.

      - alert: ZabfsInconsistentObjects
        expr: max by (job) (zabfs_cluster_inconsistent_objects) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} objects have no replica that is known to be right."
          description: Start missing servers and run 'zabfs scrub start --deep'.

      - alert: ZabfsSnapshotMissed
        expr: max by (job) (zabfs_cluster_snapshot_schedules_missed) > 0
        labels: {severity: warning}
        annotations:
          summary: A schedule has missed a snapshot.
          description: >-
            'zabfs status' names the directory and the cause.

      - alert: ZabfsMirrorLate
        expr: max by (job) (zabfs_cluster_mirrors_late) > 0
        labels: {severity: warning}
        annotations:
          summary: A mirror or backup job has not succeeded in time.
          description: >-
            'zabfs snapshot mirrors' names it. Run it by hand to see the cause.

      - alert: ZabfsBackupLate
        expr: max by (job) (zabfs_cluster_backup_late) > 0
        labels: {severity: warning}
        annotations:
          summary: The metadata has not been backed up for two intervals.
          description: >-
            'journalctl -u zabfs' on a machine with a metadata server says why.

      - alert: ZabfsCertificateExpiring
        expr: max by (job) (zabfs_cluster_expiring_certificates) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} certificates expire soon, and have not been renewed."
          description: >-
            'zabfs status' names them, and says what can be done.

      - alert: ZabfsMountDisconnected
        expr: zabfs_mount_connected == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} reaches no leader."
          description: Run 'zabfs doctor' on that host.

      - alert: ZabfsMountStopped
        expr: max by (job) (zabfs_cluster_stopped_mounts) > 0 or zabfs_mount_stopped == 1
        labels: {severity: critical}
        annotations:
          summary: A mount has lost deferred work, and refuses changes.
          description: >-
            'zabfs status' names the mount, and the directory on its host with the saved files (by default below
            /var/lib/zabfs-rescue). Run 'zabfs resume' on that host.

      - alert: ZabfsMountErrors
        expr: increase(zabfs_mount_errors_total{errno=~"EIO|ETIMEDOUT"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Programs got {{ $labels.errno }} from {{ $labels.mountpoint }} on {{ $labels.instance }}.
          description: The mount's log has the cause.
