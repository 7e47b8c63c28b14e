# A Quorate cluster. Each pod is a machine, and runs as many nodes as a machine in the Secret's
# layout. Pods that are added by scaling join by themselves. docs/operating/containers.md explains
# how to install, scale and update it.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: node
  labels: &labels
    app.kubernetes.io/name: quorate
spec:
  # Change this number only here. `kubectl apply` sets it again, so it would undo `kubectl scale`.
  # Before you reduce it, the last pods must leave the cluster. See the guide.
  replicas: 3
  ordinals:
    start: 1
  serviceName: nodes
  # A node is ready only when it reaches others, so they must start together.
  podManagementPolicy: Parallel
  # During an update, the next pod stops only after this time. A restarted pod has a new address,
  # and the cluster's DNS may return the old one for 30 seconds. Until then, other pods refuse it.
  # If the next pod stopped earlier, too few replicas might respond.
  minReadySeconds: 40
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
      annotations:
        kubectl.kubernetes.io/default-container: quorate
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        # Machines without a zone can be used, too.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: *labels
      # Quorate treats each pod as a machine, so two pods on one worker could hold two replicas of
      # a key. A pod without a worker of its own stays pending.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: *labels
      initContainers:
        # Creates the nodes' files in an empty volume, and lets the nodes join. Later it renews the
        # certificates that are due. Only this container has the CA's key.
        - name: prepare
          image: quorate:0.4.0-dev
          args:
            - prepare
            - /cluster
            - /var/lib/quorate/node
            - --name=$(POD_NAME)
            - --host=$(POD_NAME).nodes
            - --zone=$(ZONE)
            - --client-dir=/run/quorate
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # Pods have this label since Kubernetes 1.35. Before, the text is empty.
            - name: ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
          # For all nodes of the pod together, in both containers. Request one core and at least
          # 1 GiB per node. `prepare` checks its own memory limit on behalf of the server.
          resources: &resources
            requests:
              cpu: "1"
              memory: 2Gi
            limits:
              memory: 2Gi
          securityContext: &unprivileged
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: cluster
              mountPath: /cluster
              readOnly: true
            - name: data
              mountPath: /var/lib/quorate
            - name: client
              mountPath: /run/quorate
      containers:
        - name: quorate
          image: quorate:0.4.0-dev
          args:
            - server
            - --config=/var/lib/quorate/node/$(POD_NAME).toml
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # For commands such as: kubectl exec node-1 -- quorate status
            - name: QUORATE_CONFIG
              value: /run/quorate/client.toml
            # The address of the pod. Several nodes share it as machine_http_listen.
            - name: QUORATE_HTTP_LISTEN
              value: "[::]:8080"
            # Volumes from before 0.4.0 require this setting, and QUORATE_AUTO_CREATE_BUCKETS too.
            - name: QUORATE_HTTP_AUTHENTICATION
              value: token
            # Plain HTTP. The network policy below decides which pods can connect.
            - name: QUORATE_HTTP_INSECURE
              value: "true"
          ports:
            - name: http
              containerPort: 8080
          startupProbe:
            httpGet: &alive
              path: /healthz
              port: http
            periodSeconds: 2
            # Ten minutes, because a node that crashed first reads the last writes from its disk.
            failureThreshold: 300
          livenessProbe:
            httpGet: *alive
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              # Updates and the disruption budget wait for readiness, so it must cover all nodes.
              path: /readyz?all
              port: http
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            # Meanwhile, Kubernetes stops sending requests to this pod.
            preStop:
              sleep:
                seconds: 5
          resources: *resources
          securityContext: *unprivileged
          volumeMounts:
            - name: data
              mountPath: /var/lib/quorate
            - name: client
              mountPath: /run/quorate
              readOnly: true
      volumes:
        # The administrator's key stays in memory, so a disk or a snapshot does not contain it.
        - name: client
          emptyDir:
            medium: Memory
            sizeLimit: 1Mi
        - name: cluster
          secret:
            secretName: quorate
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
---
# Gives each pod a stable name, such as node-1.nodes. Nodes use it before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: quorate
---
# For applications: http://quorate:8080
apiVersion: v1
kind: Service
metadata:
  name: quorate
spec:
  selector:
    app.kubernetes.io/name: quorate
  ports:
    - name: http
      port: 8080
      targetPort: http
---
# When machines are drained, only one pod stops at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quorate
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: quorate
---
# Nodes accept QUIC only from each other, and HTTP only from pods with the label quorate-client.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: quorate
spec:
  podSelector:
    matchLabels: &nodes
      app.kubernetes.io/name: quorate
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: *nodes
      ports:
        # Node I listens on port 7400 + I, and a cluster has at most 1,024 nodes.
        - protocol: UDP
          port: 7401
          endPort: 8424
    - from:
        - podSelector:
            matchLabels:
              quorate-client: "true"
      ports:
        - protocol: TCP
          port: http
