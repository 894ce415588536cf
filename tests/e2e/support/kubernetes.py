"""A Kubernetes API server without nodes, and a stand-in for the kubelet that runs its workloads with Docker."""

import base64
import json
import os
import re
import secrets
import shutil

from support import free_port, run, wait_for

NODE_NAME = "node-1.example.com"
ACCOUNT_DIR = "/var/run/secrets/kubernetes.io/serviceaccount"


class ApiServer:
    """etcd and kube-apiserver. The files `key` and `certificate` are valid for loopback and for `node_address`."""

    def __init__(self, processes, node_address):
        directory = processes.directory
        token = secrets.token_hex()
        port = free_port()
        self.key = directory / "server.key"
        self.certificate = directory / "server.crt"
        extensions = [f"subjectAltName=IP:127.0.0.1,IP:{node_address}", "basicConstraints=critical,CA:FALSE"]
        flags = [
            "-keyout",
            self.key,
            "-out",
            self.certificate,
            *(word for extension in extensions for word in ("-addext", extension)),
        ]
        run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=test", *flags)
        etcd, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
        flags = [f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}", f"--listen-peer-urls={peer}"]
        processes.start("etcd", "etcd", f"--data-dir={directory}/etcd", "--unsafe-no-fsync", *flags)
        (directory / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
        flags = [f"--etcd-servers={etcd}", "--bind-address=127.0.0.1", f"--secure-port={port}"]
        flags += [f"--advertise-address={node_address}", "--service-cluster-ip-range=10.96.0.0/24"]
        flags += [f"--tls-cert-file={self.certificate}", f"--tls-private-key-file={self.key}"]
        flags += [f"--service-account-key-file={self.key}", f"--service-account-signing-key-file={self.key}"]
        flags += [
            "--service-account-issuer=test",
            f"--token-auth-file={directory}/tokens.csv",
            "--authorization-mode=RBAC",
        ]
        processes.start("apiserver", "kube-apiserver", *flags)
        cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": str(self.certificate)}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": "monitoring"}}],
            "current-context": "test",
        }
        (directory / "kubeconfig").write_text(json.dumps(config))
        self.env = os.environ | {"KUBECONFIG": str(directory / "kubeconfig"), "HOME": str(directory)}
        wait_for(lambda: self.run("kubectl", "get", "--raw=/readyz"), what="the API server is ready")

    def run(self, *command, **options):
        return run(*command, env=self.env, **options)

    def get(self, kind, name):
        return json.loads(self.run("kubectl", "get", kind, name, "--output=json"))

    def may_read_node_metrics(self, token):
        """Decides as the kubelet does, with a TokenReview and a SubjectAccessReview."""

        def review(group, kind, spec):
            body = json.dumps({"apiVersion": f"{group}.k8s.io/v1", "kind": kind, "spec": spec})
            return json.loads(self.run("kubectl", "create", "--filename=-", "--output=json", input=body))["status"]

        user = review("authentication", "TokenReview", {"token": token})["user"].get("username", "nobody")
        resource = {"verb": "get", "resource": "nodes", "subresource": "metrics", "name": NODE_NAME}
        return review("authorization", "SubjectAccessReview", {"user": user, "resourceAttributes": resource})["allowed"]


class DockerNode:
    """Runs the pods of workloads on a Docker network. Leaving the `with` block removes them."""

    def __init__(self, server, directory, address, images):
        self.server = server
        self.directory = directory
        self.address = address
        self.images = images
        self.network = f"aklight-e2e-pods-{os.getpid()}"
        self.pods = {}

    def __enter__(self):
        run("docker", "network", "create", self.network)
        return self

    def __exit__(self, error, *_):
        for pod in list(self.pods):
            if error:
                print(pod, run("sh", "-c", f"docker logs --tail=15 {self.network}-{pod} 2>&1", check=False))
            self.delete(pod)
        run("docker", "network", "rm", self.network)

    def delete(self, pod):
        run("docker", "rm", "--force", "--volumes", f"{self.network}-{pod}", check=False)
        del self.pods[pod]

    def exec(self, pod, *command, **options):
        return run("docker", "exec", f"{self.network}-{pod}", *command, **options)

    def probe(self, pod, kind):
        """Runs a probe of a pod's container, which must succeed."""
        container = self.pods[pod]
        probe = container[kind]
        port = next(
            declared["containerPort"] for declared in container["ports"] if declared["name"] == probe["httpGet"]["port"]
        )
        template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
        address = run("docker", "inspect", f"--format={template}", f"{self.network}-{pod}").strip()
        return run("curl", "--fail", "--silent", "--noproxy", "*", f"http://{address}:{port}{probe['httpGet']['path']}")

    def start(self, kind, name):
        """Starts those pods of a workload that do not run yet."""
        spec = self.server.get(kind, name)["spec"]
        for index in range(spec.get("replicas", 1)):
            if f"{name}-{index}" not in self.pods:
                self._start_pod(f"{name}-{index}", index, spec)

    def _volume(self, pod, volume):
        """Returns the directory of a volume. As with `fsGroup`, it belongs to root and to the pod's group."""
        if "hostPath" in volume:
            return volume["hostPath"]["path"]
        directory = self.directory / pod / volume["name"]
        files = volume.get("files", {})
        mode = 0o644
        if "emptyDir" in volume:
            shutil.rmtree(directory, ignore_errors=True)
        elif "secret" in volume:
            data = self.server.get("secret", volume["secret"]["secretName"])["data"]
            mode = volume["secret"]["defaultMode"]
            files = {name: base64.b64decode(text).decode() for name, text in data.items()}
        elif "configMap" in volume:
            files = self.server.get("configmap", volume["configMap"]["name"])["data"]
        directory.mkdir(parents=True, exist_ok=True)
        os.chown(directory, 0, 10001)
        directory.chmod(0o2775)
        for name, text in files.items():
            (directory / name).write_text(text)
            (directory / name).chmod(mode)
        return directory

    def _start_pod(self, pod, index, workload):
        spec = workload["template"]["spec"]
        volumes = spec["volumes"] + [claim["metadata"] for claim in workload.get("volumeClaimTemplates", [])]
        directories = {volume["name"]: self._volume(pod, volume) for volume in volumes}
        flags = []
        if account := spec.get("serviceAccountName"):
            files = {
                "token": self.server.run("kubectl", "create", "token", account),
                "ca.crt": self.server.certificate.read_text(),
            }
            flags.append(f"--volume={self._volume(pod, {'name': 'account', 'files': files})}:{ACCOUNT_DIR}:ro")
        fields = {
            "metadata.name": pod,
            "metadata.labels['apps.kubernetes.io/pod-index']": str(index),
            "metadata.labels['topology.kubernetes.io/zone']": "",
            "spec.nodeName": NODE_NAME,
            "status.hostIP": self.address,
            # Docker assigns the address only when the container starts. The pod's name resolves to it.
            "status.podIP": pod,
        }
        user = spec["securityContext"]
        flags += [
            f"--user={user['runAsUser']}:{user['runAsGroup']}",
            "--read-only",
            "--cap-drop=ALL",
            "--no-healthcheck",
        ]
        flags += [f"--network={self.network}", f"--hostname={pod}"]

        def arguments(container):
            env = {}
            expand = lambda text: re.sub(r"\$\((\w+)\)", lambda match: env.get(match[1], match[0]), text)  # noqa: E731
            for variable in container.get("env", []):
                env[variable["name"]] = (
                    fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
                    if "valueFrom" in variable
                    else expand(variable["value"])
                )
            words = [f"--env={name}={value}" for name, value in env.items()]
            for mount in container["volumeMounts"]:
                mode = ":ro" if mount.get("readOnly") else ""
                words.append(f"--volume={directories[mount['name']]}:{mount['mountPath']}{mode}")
            program, *rest = map(expand, container["command"])
            return [*flags, *words, f"--entrypoint={program}", self.images[container["image"]], *rest]

        for container in spec.get("initContainers", []):
            run("docker", "run", "--rm", *arguments(container))
        names = [pod, f"{pod}.{workload.get('serviceName', 'pods')}.monitoring.svc.cluster.local"]
        (self.pods[pod],) = spec["containers"]
        aliases = [f"--network-alias={name}" for name in names]
        run("docker", "run", "--detach", f"--name={self.network}-{pod}", *aliases, *arguments(self.pods[pod]))
