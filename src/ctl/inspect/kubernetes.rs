//! Shows Kubernetes' protobuf objects as one line for each value, with the path of its field.
//!
//! The table names the fields of the most common kinds. Other fields are shown by number, with a guess at their types.

use prost::encoding::decode_varint;

use super::value::as_text;
use crate::text;

const MAGIC: &[u8] = b"k8s\0";
const DEPTH_MAX: usize = 16;
/// A value whose lines would be longer is shown as binary.
const LINES_BYTES_MAX: usize = 8 << 20;
/// Longer keys of maps are cut in paths, which repeat them.
const KEY_BYTES_MAX: usize = 128;

/// Messages and their fields: `number name`, and `:Type` for a message. A `*` marks a list, and `Map` has strings or, as
/// `MapQuantity`, quantities.
const MESSAGES: &[(&str, &str)] = &[
    ("Object", "1 metadata:Meta,2 spec:Any,3 status:Any"),
    (
        "Meta",
        "1 name,2 generateName,3 namespace,5 uid,6 resourceVersion,7 generation,8 creationTimestamp:Time,9 deletionTimestamp:Time,10 deletionGracePeriodSeconds,11 labels:Map,12 annotations:Map,13 *ownerReferences:Owner,14 *finalizers,17 *managedFields:Manager",
    ),
    ("Owner", "1 kind,3 name,4 uid,5 apiVersion,6 controller,7 blockOwnerDeletion"),
    (
        "Manager",
        "1 manager,2 operation,3 apiVersion,4 time:Time,6 fieldsType,7 fieldsV1:Text,8 subresource",
    ),
    ("Reference", "1 kind,2 namespace,3 name,4 uid,5 apiVersion,6 resourceVersion,7 fieldPath"),
    ("Selector", "1 matchLabels:Map,2 *matchExpressions:Any"),
    ("Pod", "1 metadata:Meta,2 spec:PodSpec,3 status:PodStatus"),
    (
        "PodSpec",
        "1 *volumes:Volume,2 *containers:Container,3 restartPolicy,4 terminationGracePeriodSeconds,6 dnsPolicy,7 nodeSelector:Map,8 serviceAccountName,9 serviceAccount,10 nodeName,11 hostNetwork,12 hostPID,13 hostIPC,14 securityContext:Any,18 affinity:Any,19 schedulerName,20 *initContainers:Container,22 *tolerations:Toleration,24 priorityClassName,25 priority,30 enableServiceLinks,31 preemptionPolicy",
    ),
    ("Volume", "1 name,2 source:Any"),
    ("Toleration", "1 key,2 operator,3 value,4 effect,5 tolerationSeconds"),
    (
        "Container",
        "1 name,2 image,3 *command,4 *args,5 workingDir,6 *ports:Port,7 *env:Variable,8 resources:Resources,9 *volumeMounts:Mount,10 livenessProbe:Any,11 readinessProbe:Any,13 terminationMessagePath,14 imagePullPolicy,15 securityContext:Any,16 stdin,17 stdinOnce,18 tty,20 terminationMessagePolicy,22 startupProbe:Any",
    ),
    ("Port", "1 name,2 hostPort,3 containerPort,4 protocol,5 hostIP"),
    ("Variable", "1 name,2 value,3 valueFrom:Any"),
    ("Resources", "1 limits:MapQuantity,2 requests:MapQuantity"),
    ("Mount", "1 name,2 readOnly,3 mountPath,4 subPath"),
    (
        "PodStatus",
        "1 phase,2 *conditions:Condition,3 message,4 reason,5 hostIP,6 podIP,7 startTime:Time,8 *containerStatuses:ContainerStatus,9 qosClass,10 *initContainerStatuses:ContainerStatus,12 *podIPs:Text,16 *hostIPs:Text,17 observedGeneration",
    ),
    (
        "Condition",
        "1 type,2 status,3 lastProbeTime:Time,4 lastTransitionTime:Time,5 reason,6 message",
    ),
    (
        "ContainerStatus",
        "1 name,2 state:State,3 lastState:State,4 ready,5 restartCount,6 image,7 imageID,8 containerID,9 started",
    ),
    ("State", "1 waiting:Waiting,2 running:Running,3 terminated:Terminated"),
    ("Waiting", "1 reason,2 message"),
    ("Running", "1 startedAt:Time"),
    (
        "Terminated",
        "1 exitCode,2 signal,3 reason,4 message,5 startedAt:Time,6 finishedAt:Time,7 containerID",
    ),
    ("Deployment", "1 metadata:Meta,2 spec:DeploymentSpec,3 status:DeploymentStatus"),
    (
        "DeploymentSpec",
        "1 replicas,2 selector:Selector,3 template:Pod,4 strategy:Any,5 minReadySeconds,6 revisionHistoryLimit,7 paused,9 progressDeadlineSeconds",
    ),
    (
        "DeploymentStatus",
        "1 observedGeneration,2 replicas,3 updatedReplicas,4 availableReplicas,5 unavailableReplicas,6 *conditions:DeploymentCondition,7 readyReplicas",
    ),
    (
        "DeploymentCondition",
        "1 type,2 status,4 reason,5 message,6 lastUpdateTime:Time,7 lastTransitionTime:Time",
    ),
    ("ReplicaSet", "1 metadata:Meta,2 spec:ReplicaSetSpec,3 status:ReplicaSetStatus"),
    ("ReplicaSetSpec", "1 replicas,2 selector:Selector,3 template:Pod,4 minReadySeconds"),
    (
        "ReplicaSetStatus",
        "1 replicas,2 fullyLabeledReplicas,3 observedGeneration,4 readyReplicas,5 availableReplicas",
    ),
    ("StatefulSet", "1 metadata:Meta,2 spec:StatefulSetSpec,3 status:Any"),
    (
        "StatefulSetSpec",
        "1 replicas,2 selector:Selector,3 template:Pod,4 *volumeClaimTemplates:Object,5 serviceName",
    ),
    ("DaemonSet", "1 metadata:Meta,2 spec:DaemonSetSpec,3 status:Any"),
    ("DaemonSetSpec", "1 selector:Selector,2 template:Pod"),
    ("Service", "1 metadata:Meta,2 spec:ServiceSpec,3 status:Any"),
    (
        "ServiceSpec",
        "1 *ports:ServicePort,2 selector:Map,3 clusterIP,4 type,7 sessionAffinity,18 *clusterIPs,19 *ipFamilies",
    ),
    ("ServicePort", "1 name,2 protocol,3 port,4 targetPort:Any,5 nodePort"),
    ("Node", "1 metadata:Meta,2 spec:NodeSpec,3 status:NodeStatus"),
    ("NodeSpec", "1 podCIDR,3 providerID,4 unschedulable,5 *taints:Any"),
    (
        "NodeStatus",
        "1 capacity:MapQuantity,2 allocatable:MapQuantity,4 *conditions:NodeCondition,5 *addresses:Any,7 nodeInfo:Any,8 *images:Any",
    ),
    (
        "NodeCondition",
        "1 type,2 status,3 lastHeartbeatTime:Time,4 lastTransitionTime:Time,5 reason,6 message",
    ),
    ("ConfigMap", "1 metadata:Meta,2 data:Map,3 binaryData:Map,4 immutable"),
    ("Secret", "1 metadata:Meta,2 data:Map,3 type,5 immutable"),
    ("Lease", "1 metadata:Meta,2 spec:LeaseSpec"),
    (
        "LeaseSpec",
        "1 holderIdentity,2 leaseDurationSeconds,3 acquireTime:Time,4 renewTime:Time,5 leaseTransitions",
    ),
    (
        "Event",
        "1 metadata:Meta,2 involvedObject:Reference,3 reason,4 message,5 source:Any,6 firstTimestamp:Time,7 lastTimestamp:Time,8 count,9 type,10 eventTime:Time,12 action,14 reportingComponent,15 reportingInstance",
    ),
];

/// The kinds whose second and third fields are a spec and a status, although the table does not have them.
const WITH_SPEC: &str = "CronJob HorizontalPodAutoscaler Ingress Job Namespace NetworkPolicy PersistentVolume \
                         PersistentVolumeClaim PodDisruptionBudget ReplicationController ResourceQuota";

#[derive(Clone, Copy)]
enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Returns the API version with the kind, and the lines.
pub fn show(value: &[u8]) -> Option<(String, String)> {
    let wrapper = fields(value.strip_prefix(MAGIC)?)?;
    let (of_type, object) = (fields(bytes(&wrapper, 1))?, fields(bytes(&wrapper, 2))?);
    let (version, kind) = (text::escape(bytes(&of_type, 1)), text::escape(bytes(&of_type, 2)));
    let known = match names_of(&kind) {
        names if names.starts_with("1 metadata:") => names,
        _ if WITH_SPEC.split(' ').any(|it| it == kind) => names_of("Object"),
        _ => "1 metadata:Meta",
    };
    let mut lines = format!("apiVersion: {version}\nkind: {kind}\n");
    put_message(&mut lines, "", known, &object, 0);
    (lines.len() <= LINES_BYTES_MAX).then(|| (format!("{version} {kind}"), lines))
}

fn names_of(message: &str) -> &'static str {
    MESSAGES.iter().find(|(name, _)| *name == message).map_or("", |(_, fields)| fields)
}

/// Parses a message. Kubernetes has no fields of fixed size, so rejecting them helps to tell messages from text.
fn fields(mut rest: &[u8]) -> Option<Vec<(u64, Value<'_>)>> {
    let mut found = Vec::new();
    while !rest.is_empty() {
        let (key, number) = (decode_varint(&mut rest).ok()?, decode_varint(&mut rest).ok()?);
        found.push(match (key >> 3, key & 7) {
            (field @ 1.., 0) => (field, Value::Number(number)),
            (field @ 1.., 2) => {
                (field, Value::Bytes(rest.split_off(..usize::try_from(number).ok()?)?))
            }
            _ => return None,
        });
    }
    Some(found)
}

fn bytes<'a>(fields: &[(u64, Value<'a>)], wanted: u64) -> &'a [u8] {
    match fields.iter().find(|(number, _)| *number == wanted) {
        Some((_, Value::Bytes(bytes))) => bytes,
        _ => b"",
    }
}

fn put_message(out: &mut String, path: &str, names: &str, all: &[(u64, Value<'_>)], depth: usize) {
    let mut at = 0;
    // The values of a list follow each other.
    for (position, (number, value)) in all.iter().enumerate() {
        if out.len() > LINES_BYTES_MAX {
            return;
        }
        let is_same = |other: Option<usize>| {
            other.and_then(|it| all.get(it)).is_some_and(|it| it.0 == *number)
        };
        at = if is_same(position.checked_sub(1)) { at + 1 } else { 0 };
        let label = format!("{number} ");
        let known = names.split(',').find_map(|field| field.strip_prefix(&label));
        let (name, of_type) =
            known.map_or((label.trim(), "Any"), |it| it.split_once(':').unwrap_or((it, "")));
        let is_list = name.starts_with('*') || at > 0 || is_same(Some(position + 1));
        let index =
            if is_list && !of_type.starts_with("Map") { format!("[{at}]") } else { String::new() };
        let path = format!("{path}{}{index}", name.trim_start_matches('*'));
        match *value {
            Value::Number(number) => out.push_str(&format!("{path}: {}\n", number as i64)),
            // Kubernetes encodes texts that are not set, too.
            Value::Bytes(b"") => {}
            Value::Bytes(value) => put_field(out, &path, of_type, value, depth),
        }
    }
}

fn put_field(out: &mut String, path: &str, of_type: &str, value: &[u8], depth: usize) {
    // A message mostly begins with the byte of a line break, and has lengths that are control characters.
    let is_text = of_type == "Any" && as_text(value).is_some_and(|it| !it.starts_with('\n'));
    let Some(inner) =
        fields(value).filter(|_| !of_type.is_empty() && !is_text && depth < DEPTH_MAX)
    else {
        return put_text(out, path, value);
    };
    let entry = || {
        format!(
            "{path}[{}]",
            text::escape(&bytes(&inner, 1)[..bytes(&inner, 1).len().min(KEY_BYTES_MAX)])
        )
    };
    match (of_type, &inner[..]) {
        ("Map", _) => put_text(out, &entry(), bytes(&inner, 2)),
        ("MapQuantity", _) => put_field(out, &entry(), "Text", bytes(&inner, 2), depth + 1),
        ("Text", [(1, Value::Bytes(only))]) => put_text(out, path, only),
        ("Time", [(1, Value::Number(seconds)), (2, Value::Number(nanos @ ..1_000_000_000))])
            if let Ok(time) = jiff::Timestamp::new(*seconds as i64, *nanos as i32) =>
        {
            out.push_str(&format!("{path}: {time}\n"));
        }
        _ => put_message(out, &format!("{path}."), names_of(of_type), &inner, depth + 1),
    }
}

/// A text of several lines, such as a file in a ConfigMap, gets a line for each, so that differences stay small.
fn put_text(out: &mut String, path: &str, value: &[u8]) {
    match as_text(value).filter(|text| text.contains('\n')) {
        None => out.push_str(&format!("{path}: {}\n", text::escape(value))),
        Some(text) => {
            out.push_str(&format!("{path}: |\n"));
            out.extend(
                text.split('\n').map(|line| format!("  {}\n", text::escape(line.as_bytes()))),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(number: u32, parts: &[&[u8]]) -> Vec<u8> {
        let mut out = Vec::new();
        prost::encoding::bytes::encode(number, &parts.concat(), &mut out);
        out
    }

    #[test]
    fn known_fields_have_names_and_others_have_numbers() {
        let label = field(11, &[&field(1, &[b"app"]), &field(2, &[b"a\nb"])]);
        let metadata = field(1, &[&field(1, &[b"web"]), &field(8, &[b"\x08\x3c\x10\x00"]), &label]);
        let spec = field(
            2,
            &[&field(2, &[&field(2, &[b"nginx"])]), &field(99, &[b"\x08\x07", &field(2, &[b"x"])])],
        );
        let of_type = field(1, &[&field(1, &[b"v1"]), &field(2, &[b"Pod"])]);
        let (kind, lines) =
            show(&[MAGIC, &of_type, &field(2, &[&metadata, &spec])].concat()).unwrap();
        let expected = "apiVersion: v1\nkind: Pod\nmetadata.name: web\nmetadata.creationTimestamp: 1970-01-01T00:01:00Z\n\
                        metadata.labels[app]: |\n  a\n  b\nspec.containers[0].image: nginx\nspec.99.1: 7\nspec.99.2: x\n";
        assert_eq!((&*kind, &*lines), ("v1 Pod", expected));
    }

    #[test]
    fn every_type_in_the_table_is_defined() {
        let types = MESSAGES
            .iter()
            .flat_map(|(_, fields)| fields.split(','))
            .filter_map(|it| it.split_once(':'));
        for (_, name) in types {
            assert!(
                ["Any", "Map", "MapQuantity", "Text", "Time"].contains(&name)
                    || !names_of(name).is_empty(),
                "{name}"
            );
        }
    }
}
