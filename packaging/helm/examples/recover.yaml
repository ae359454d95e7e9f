# Bootstraps a new cluster on pod 0 of the release `pontoon` from the surviving volume of pod 2: docs/operations/kubernetes.md
# Set the image, the numbers of the two pods, and the new volume's size and class.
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
  name: pontoon-recover
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: { runAsNonRoot: true, fsGroup: 10001, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: recover
          image: localhost/pontoon:0.2.0
          args: [recover, /survivor, --data, /data, --accept-loss]
          securityContext: { readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: survivor, mountPath: /survivor }
            - { name: temporary, mountPath: /tmp }
      volumes:
        - { name: data, persistentVolumeClaim: { claimName: data-pontoon-0 } }
        - { name: survivor, persistentVolumeClaim: { claimName: data-pontoon-2 } }
        - { name: temporary, emptyDir: {} }
