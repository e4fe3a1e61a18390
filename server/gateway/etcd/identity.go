package etcd

import (
	"context"
	"hash/fnv"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/internal/shell"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

const (
	// An unknown keyspace may have just been created, so the server polls for it every newKeyspacePollInterval, for at most
	// newKeyspaceTimeout.
	newKeyspaceTimeout      = time.Second
	newKeyspacePollInterval = 20 * time.Millisecond
)

// identity holds the numeric cluster and member IDs that are reported to etcd clients.
type identity struct {
	clusterID        string
	numericClusterID uint64
	numericMemberID  uint64 // the node that hosts the server; 0 if there is none
}

// numericID hashes names to a nonzero ID that is the same on all nodes.
func numericID(names ...string) uint64 {
	h := fnv.New64a()
	for _, name := range names {
		_, _ = h.Write(append([]byte(name), 0)) // it never fails
	}
	return max(h.Sum64(), 1)
}

// memberID returns the numeric ID of a node.
func (i *identity) memberID(node string) uint64 { return numericID(i.clusterID, node) }

// loadIdentity resolves the cluster ID and the keyspace tag on the first request, and verifies the tag on later ones. It
// fails if the keyspace does not exist.
func (s *Server) loadIdentity(ctx context.Context) error {
	if gateway.CheckMember(s.node) != nil {
		return errNotMember
	}
	if s.identity.Load() != nil {
		return s.checkKeyspaceTag()
	}

	cluster, tag, err := s.awaitKeyspace(ctx)
	if err != nil {
		return err
	}
	if tag == "" {
		return status.Errorf(codes.FailedPrecondition, "kvd: keyspace %s does not exist: create it with `%s`",
			s.keyspace.Name, shell.Command("kvctl etcd create", s.keyspace.Name))
	}

	id := &identity{clusterID: cluster, numericClusterID: numericID(cluster)}
	if s.node != nil {
		id.numericMemberID = id.memberID(s.node.Name())
	}

	s.identityMu.Lock()
	defer s.identityMu.Unlock()
	// Store the identity last: the tag is read without the lock once the identity is set.
	if s.identity.Load() == nil {
		s.keyspace.tag = tag
		s.identity.Store(id)
	}
	return nil
}

// awaitKeyspace is like lookUpKeyspace, but waits up to newKeyspaceTimeout for the keyspace to appear.
func (s *Server) awaitKeyspace(ctx context.Context) (cluster, tag string, err error) {
	cluster, tag, err = s.lookUpKeyspace(ctx)
	start := time.Now()
	for err == nil && tag == "" {
		if time.Since(start) >= newKeyspaceTimeout {
			break
		}
		if err := notify.Pause(ctx, newKeyspacePollInterval); err != nil {
			return "", "", toEtcdError(err)
		}
		cluster, tag, err = s.lookUpKeyspace(ctx)
	}
	return cluster, tag, err
}

// checkKeyspaceTag fails if a restore from backup has changed the keyspace's tag. Open streams still use the old tag.
func (s *Server) checkKeyspaceTag() error {
	if s.node == nil {
		return nil
	}
	m := s.node.Map() // the same pointer until the map changes
	if m == s.checkedMap.Load() {
		return nil
	}

	for _, sp := range m.GetSpaces() {
		if sp.Name == s.keyspace.Name && sp.Tag != s.keyspace.tag {
			return status.Errorf(codes.FailedPrecondition,
				"kvd: the keyspace %s was restored from a backup: restart node %s to serve it", sp.Name, s.node.Name())
		}
	}
	s.checkedMap.Store(m)
	return nil
}

// lookUpKeyspace returns the ID of the cluster and the tag of the keyspace. The tag is empty if the keyspace does not
// exist.
func (s *Server) lookUpKeyspace(ctx context.Context) (cluster, tag string, err error) {
	if s.node != nil {
		if m := s.node.Map(); m != nil {
			for _, sp := range kvdpb.AllSpaces(m) {
				if sp.Name == s.keyspace.Name {
					tag = sp.Tag
				}
			}
			return m.ClusterId, tag, nil
		}
	}

	// There is no local cluster map, so fetch it through a client.
	c, err := s.clientOf(ctx)
	if err != nil {
		return "", "", err
	}
	m, err := c.Admin().ClusterMap(ctx)
	if err != nil {
		return "", "", toEtcdError(err)
	}
	for _, sp := range m.Spaces {
		if sp.Name == s.keyspace.Name {
			tag = sp.Tag
		}
	}
	return m.ClusterID, tag, nil
}
