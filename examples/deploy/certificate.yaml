# One certificate for all members, for clusters without cert-manager's CSI driver. Each member can
# then impersonate the others. In kubernetes.yaml, make the volume "certificate" a secret:
#
#     - name: certificate
#       secret: {secretName: store-members, defaultMode: 0440}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: store-members
spec:
  secretName: store-members
  dnsNames:
    - store-0.member.clusterconsensus.internal
    - store-1.member.clusterconsensus.internal
    - store-2.member.clusterconsensus.internal
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {name: store}
