# Restores a backup into a new volume for the first server of the release `pontoon`: docs/operations/kubernetes.md
# Set the image, the name of the backup, and the volume's size and class.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-pontoon-0
  labels: { app.kubernetes.io/name: pontoon, app.kubernetes.io/instance: pontoon, app.kubernetes.io/component: server }
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: { storage: 10Gi }
---
apiVersion: batch/v1
kind: Job
metadata:
  name: pontoon-restore
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: { runAsNonRoot: true, fsGroup: 10001, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: restore
          image: localhost/pontoon:0.4.0
          # `--keep-users` brings back any passwords that were revoked after this backup. To avoid that,
          # replace it with `--users-from, /backups/NEWER.backup`.
          args: [restore, /backups/NAME.backup, --keep-users, --data, /data]
          securityContext: { readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: backups, mountPath: /backups, readOnly: true }
      volumes:
        - { name: data, persistentVolumeClaim: { claimName: data-pontoon-0 } }
        - { name: backups, persistentVolumeClaim: { claimName: pontoon-backup } }
