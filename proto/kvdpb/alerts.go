package kvdpb

// The values of NodeWarning.Alert.
const (
	AlertAuditLogFails   = "KvdAuditLogFails"
	AlertCertificateEnds = "KvdCertificateEnds"
	AlertLeaseLimit      = "KvdLeaseLimit"
	AlertLogCorrupt      = "KvdLogCorrupt"
	AlertRepairsRepeat   = "KvdRepairsRepeat"
	AlertReplicaCorrupt  = "KvdReplicaCorrupt"
	AlertReplicaRepaired = "KvdReplicaRepaired"
	AlertTokenExpires    = "KvdTokenExpires"
)

// AlertCertificateLastWeek replaces AlertCertificateEnds in the last seven days of a certificate.
const AlertCertificateLastWeek = "KvdCertificateLastWeek"
