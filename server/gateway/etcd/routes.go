package etcd

import (
	"strings"

	"google.golang.org/grpc"
)

// routes maps paths of etcd's JSON API, below /v3/, to methods.
var routes = map[string]string{
	"kv/range":       "KV/Range",
	"kv/put":         "KV/Put",
	"kv/deleterange": "KV/DeleteRange",
	"kv/txn":         "KV/Txn",
	"kv/compaction":  "KV/Compact",

	"watch": "Watch/Watch",

	"lease/grant":         "Lease/LeaseGrant",
	"lease/revoke":        "Lease/LeaseRevoke",
	"lease/keepalive":     "Lease/LeaseKeepAlive",
	"lease/timetolive":    "Lease/LeaseTimeToLive",
	"lease/leases":        "Lease/LeaseLeases",
	"kv/lease/revoke":     "Lease/LeaseRevoke",
	"kv/lease/timetolive": "Lease/LeaseTimeToLive",
	"kv/lease/leases":     "Lease/LeaseLeases",

	"lock/lock":   "Lock/Lock",
	"lock/unlock": "Lock/Unlock",

	"election/campaign": "Election/Campaign",
	"election/proclaim": "Election/Proclaim",
	"election/leader":   "Election/Leader",
	"election/observe":  "Election/Observe",
	"election/resign":   "Election/Resign",

	"auth/authenticate": "Auth/Authenticate",
	"auth/status":       "Auth/AuthStatus",

	"cluster/member/list":    "Cluster/MemberList",
	"cluster/member/add":     "Cluster/MemberAdd",
	"cluster/member/remove":  "Cluster/MemberRemove",
	"cluster/member/update":  "Cluster/MemberUpdate",
	"cluster/member/promote": "Cluster/MemberPromote",

	"maintenance/alarm":               "Maintenance/Alarm",
	"maintenance/status":              "Maintenance/Status",
	"maintenance/defragment":          "Maintenance/Defragment",
	"maintenance/hash":                "Maintenance/Hash",
	"maintenance/hashkv":              "Maintenance/HashKV",
	"maintenance/snapshot":            "Maintenance/Snapshot",
	"maintenance/transfer-leadership": "Maintenance/MoveLeader",
	"maintenance/downgrade":           "Maintenance/Downgrade",
}

// method is an RPC and its implementation. Exactly one of unaryDesc and streamDesc is set.
type method struct {
	impl       any
	unaryDesc  *grpc.MethodDesc
	streamDesc *grpc.StreamDesc
}

// info returns the description of a stream for interceptors.
func (m method) info() *grpc.StreamServerInfo {
	return &grpc.StreamServerInfo{
		FullMethod:     m.streamDesc.StreamName,
		IsClientStream: m.streamDesc.ClientStreams,
		IsServerStream: m.streamDesc.ServerStreams,
	}
}

// addMethods adds the methods of a service that have a path in routes.
func (s *Server) addMethods(desc grpc.ServiceDesc, impl any) {
	_, service, _ := strings.Cut(desc.ServiceName, "kvd.etcd.")
	served := make(map[string]method)
	for i := range desc.Methods {
		served[service+"/"+desc.Methods[i].MethodName] = method{impl: impl, unaryDesc: &desc.Methods[i]}
	}
	for i := range desc.Streams {
		served[service+"/"+desc.Streams[i].StreamName] = method{impl: impl, streamDesc: &desc.Streams[i]}
	}

	for path, name := range routes {
		if m, ok := served[name]; ok {
			s.methods["/v3/"+path] = m
			s.methods["/v3beta/"+path] = m
		}
	}
}
