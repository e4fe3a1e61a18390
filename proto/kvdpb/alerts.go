package kvdpb

// The values of NodeWarning.Alert.
const (
	AlertAuditLogFails   = "KvdAuditLogFails"
	AlertCertificateEnds = "KvdCertificateEnds"
	AlertLeaseLimit      = "KvdLeaseLimit"
	AlertReplicaCorrupt  = "KvdReplicaCorrupt"
	AlertReplicaRepaired = "KvdReplicaRepaired"
	AlertTokenExpires    = "KvdTokenExpires"
)
