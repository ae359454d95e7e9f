# Bootstraps a new cluster on the surviving volume of pod 2 of the release `pontoon`: docs/operations/recover.md
# Set the image and the claim. If two copies of the data don't fit, expand the claim first.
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
          image: localhost/pontoon:0.4.0
          args: [recover, /data, --accept-loss]
          securityContext: { readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          volumeMounts:
            - { name: data, mountPath: /data }
      volumes:
        - { name: data, persistentVolumeClaim: { claimName: data-pontoon-2 } }
