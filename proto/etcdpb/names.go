package etcdpb

import "google.golang.org/grpc"

// Services returns the etcd API's services under this package's names, which are also the names that interceptors see.
func Services() []grpc.ServiceDesc {
	return []grpc.ServiceDesc{
		KV_ServiceDesc, Watch_ServiceDesc, Lease_ServiceDesc, Cluster_ServiceDesc, Maintenance_ServiceDesc, Auth_ServiceDesc,
		Lock_ServiceDesc, Election_ServiceDesc,
	}
}

// WireName returns the name that etcd gives a service on the wire.
func WireName(s grpc.ServiceDesc) string {
	switch s.ServiceName {
	case Lock_ServiceDesc.ServiceName:
		return "v3lockpb.Lock"
	case Election_ServiceDesc.ServiceName:
		return "v3electionpb.Election"
	default:
		return "etcdserverpb." + s.ServiceName[len("kvd.etcd."):]
	}
}
