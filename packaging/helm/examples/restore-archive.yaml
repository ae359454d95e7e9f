# Restores an archive into a new volume for the first server of the release `pontoon`: docs/operations/kubernetes.md
# Set the image, the archive's URL, the Secret with the AWS_* variables, and the volume's size and class.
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
          args: [restore, "s3://backups/orders", --data, /data]
          envFrom:
            - secretRef: { name: s3 }
          securityContext: { readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: temporary, mountPath: /tmp }
      volumes:
        - { name: data, persistentVolumeClaim: { claimName: data-pontoon-0 } }
        - { name: temporary, emptyDir: {} }
