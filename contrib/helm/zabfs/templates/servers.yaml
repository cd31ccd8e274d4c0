{{- if not .Values.cluster.servers }}
{{- $name := printf "%s-server" .Release.Name }}
{{- $replicas := int .Values.servers.replicas }}
{{- if and .Values.storageClass.create (eq (.Values.servers.storageClassName | default (ternary .Values.storageClass.name "" .Values.storageClass.isDefault)) .Values.storageClass.name) }}
{{- fail "the servers cannot keep their data on their own volumes: set servers.storageClassName to another class" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
spec:
  clusterIP: None
  # The servers become ready only after they have found each other.
  publishNotReadyAddresses: true
  selector: {{- include "zabfs.selector" (list . "server") | nindent 4 }}
  ports:
    - {name: metadata, port: 7101, protocol: UDP}
    - {name: data, port: 7201, protocol: UDP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "zabfs.selector" (list . "server") | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  annotations:
    {{- $fixed := dict "servers.replicas" $replicas "servers.size" .Values.servers.size "servers.storageClassName" .Values.servers.storageClassName "volumeRoot" .Values.volumeRoot "clusterDomain" .Values.clusterDomain }}
    {{ include "zabfs.fixed" (list (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) $fixed "the servers' disks and certificates were made for it") }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $replicas }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "zabfs.selector" (list . "server") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "zabfs.selector" (list . "server") | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      # Mounts commit their last writes before these stop.
      priorityClassName: system-cluster-critical
      terminationGracePeriodSeconds: 90
      {{- include "zabfs.placement" (list . .Values.servers) | nindent 6 }}
      securityContext: {seccompProfile: {type: RuntimeDefault}}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "zabfs.selector" (list . "server") | nindent 18 }}
      containers:
        {{- if .Values.servers.rescueImage }}
        # No server runs. One container has zabfs, and the other has tar.
        {{- range list "zabfs" "shell" }}
        - name: {{ . }}
          {{- if eq . "zabfs" }}
          {{- include "zabfs.image" $ | nindent 10 }}
          {{- else }}
          image: {{ quote $.Values.servers.rescueImage }}
          {{- end }}
          command: [/bin/sh, -c, 'trap exit TERM; while read -r _; do :; done']
          stdin: true
          {{- include "zabfs.serverAccess" $ | nindent 10 }}
        {{- end }}
        {{- else }}
        {{- range $role, $port := dict "metadata" 9701 "data" 9702 }}
        - name: {{ $role }}
          {{- include "zabfs.image" $ | nindent 10 }}
          # Pod N runs the servers N + 1. Kubernetes turns $$ into $.
          command:
            - /bin/sh
            - -c
            - |
              id=$$((INDEX + 1))
              # On each other's disks, the servers would begin an empty cluster.
              for dir in /var/lib/zabfs/metadata-* /var/lib/zabfs/data-*; do
                other=${dir#/var/lib/zabfs/*-}
                case $other in "$id" | *[!0-9]*) continue ;; esac
                echo "zabfs: this disk has $dir; bind its PersistentVolume to the claim state-{{ $name }}-$$((other - 1))" >&2
                exit 1
              done
              case $POD_IP in *:*) POD_IP="[$POD_IP]" any="[::]" ;; *) any=0.0.0.0 ;; esac
              {{- if eq $role "data" }}
              set -- --listen "$POD_IP:7201" --host "$NODE_NAME" "$@"
              {{- else }}
              set -- --listen "$any:7101" "$@"
              {{- end }}
              exec zabfs {{ $role }}-server --id $id --dir /var/lib/zabfs/{{ $role }}-$id --cluster /etc/zabfs/cluster.json \
                --identity /etc/zabfs/{{ $role }}-$id/tls --metrics-listen "$any:{{ $port }}" "$@"
            - sh
          args: {{ index $.Values.servers (printf "%sFlags" $role) | toJson }}
          env:
            - {name: INDEX, valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          ports:
            - {name: {{ $role }}, containerPort: {{ ternary 7201 7101 (eq $role "data") }}, protocol: UDP}
            - {name: {{ substr 0 4 $role }}-metrics, containerPort: {{ $port }} }
          # These need no quorum. A long journal may take an hour to replay.
          startupProbe:
            httpGet: {path: /metrics, port: {{ $port }} }
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 1800
          livenessProbe:
            httpGet: {path: /metrics, port: {{ $port }} }
            timeoutSeconds: 10
            failureThreshold: 12
          {{- if eq $role "data" }}
          # Ready means that the next server may stop, so updates and drains wait for recovery.
          readinessProbe:
            exec:
              command: [zabfs, recovery, check]
            periodSeconds: 5
            timeoutSeconds: 30
            failureThreshold: 1
          {{- end }}
          resources: {{ toJson $.Values.servers.resources }}
          {{- include "zabfs.serverAccess" $ | nindent 10 }}
        {{- end }}
        {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        - name: cluster
          secret:
            secretName: {{ .Release.Name }}-servers
            defaultMode: 0400
            items:
              - {key: cluster.json, path: cluster.json}
              {{- $holders := list "admin" }}
              {{- range untilStep 1 (add1 $replicas | int) 1 }}
              {{- $holders = concat $holders (list (printf "metadata-%d" .) (printf "data-%d" .)) }}
              {{- end }}
              {{- range $holder := $holders }}
              {{- range list "ca.pem" "cert.pem" "key.pem" }}
              - {key: {{ $holder }}_tls_{{ . }}, path: {{ $holder }}/tls/{{ . }} }
              {{- end }}
              {{- end }}
  # Kubernetes keeps these claims when the release is uninstalled.
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.servers.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ quote .Values.servers.size }}
{{- end }}
