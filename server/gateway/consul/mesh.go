package consul

// kvd has no service mesh, partitions or peering. Applications still refer to these fields in filters, such as
// Service.Kind == "", so the fields exist and are always empty.

type meshConnect struct {
	Native bool `json:",omitempty"`
}

type meshProxy struct {
	DestinationServiceID   string         `json:",omitempty"`
	DestinationServiceName string         `json:",omitempty"`
	LocalServiceAddress    string         `json:",omitempty"`
	LocalServicePort       int            `json:",omitempty"`
	Mode                   string         `json:",omitempty"`
	TransparentProxy       meshListener   `json:",omitzero"`
	MeshGateway            meshGateway    `json:",omitzero"`
	Expose                 meshExpose     `json:",omitzero"`
	Upstreams              []meshUpstream `json:",omitempty"`
}

type (
	meshListener struct{ OutboundListenerPort int }
	meshGateway  struct{ Mode string }
	meshExpose   struct {
		Checks bool
		Paths  []meshPath
	}
	meshPath struct {
		ListenerPort, LocalPathPort int
		Path                        string
		Protocol                    string
		ParsedFromCheck             bool
	}
	meshUpstream struct {
		Datacenter           string
		DestinationName      string
		DestinationNamespace string
		DestinationType      string

		LocalBindAddress string
		LocalBindPort    int
		MeshGateway      meshGateway
	}
)
