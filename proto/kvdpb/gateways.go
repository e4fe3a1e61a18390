package kvdpb

// Names that nodes use for the Consul catalog and its health checks, even if authentication is enabled.
const (
	// ConsulNodesUser is the identity that nodes use to read the catalog and run checks. It cannot collide with a real user,
	// because user names contain no slash.
	ConsulNodesUser = "consul/nodes"
	// ConsulKeyPrefix is the prefix of the keys of all datacenters.
	ConsulKeyPrefix = "{consul/"
	// ConsulSecretKey is the key of a secret, with which nodes recognise data that they have written themselves. It belongs
	// to no datacenter, because none has an empty name.
	ConsulSecretKey = ConsulKeyPrefix + "}secret"
)

// Parts of the keys of a datacenter, by which nodes recognize them when they check a quota or disk space, or explain a
// missing permission.
const (
	ConsulSessionPrefix   = "e"     // follows the datacenter's tag in the keys of sessions
	ConsulCatalogPrefix   = "s"     // follows the tag in the keys of services, catalog nodes and their checks
	ConsulAliveSuffix     = "\x00t" // key that must exist, or the check is critical
	ConsulHolderSuffix    = "\x00h" // key that names the holder of a lock
	ConsulLockDelaySuffix = "\x00l" // key of a lock delay
)

// Names that nodes use to serve ZooKeeper clients, even if authentication is enabled.
const (
	// ZooKeeperNodesUser is the identity that nodes use to maintain ZooKeeper sessions. It cannot collide with a real user,
	// because user names contain no slash.
	ZooKeeperNodesUser = "zookeeper/nodes"
	// ZooKeeperKeyPrefix is the prefix of the keys of all trees.
	ZooKeeperKeyPrefix = "{zookeeper/"
	// ZooKeeperSessionPrefix follows the tree's tag in session keys.
	ZooKeeperSessionPrefix = "s"
)
