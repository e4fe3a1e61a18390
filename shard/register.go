package shard

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/backoff"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/access"
	"github.com/kvd-io/kvd/shard/meta"
	"github.com/kvd-io/kvd/shard/transport"
)

const (
	// methodRegister makes the meta shard's leader update the caller's entry in the cluster map. The request is a
	// kvdpb.Node.
	methodRegister uint8 = 1

	registerTimeout = 3 * time.Second
)

// registerBackoff is the backoff between registration attempts.
var registerBackoff = backoff.Policy{Min: 50 * time.Millisecond, Max: 2 * time.Second}

// errUnregistered means that this node's entry in its own cluster map is missing or stale. A newer map may be on its way.
var errUnregistered = errors.New("this node's entry in the cluster map is out of date")

// registrar creates the first cluster map, and keeps this node's entry in the map up to date: addresses, version,
// incarnation.
type registrar struct {
	self           *kvdpb.Node
	replicas       *replicas
	clusterRecords *meta.Records
	dir            *directory
	clusterMap     *mapView
	transport      *transport.Transport
	peerAddrs      map[string]string // used only to create the first map
	autoShards     bool              // used only to create the first map
	initialUsers   access.Initial
	logger         *slog.Logger
}

// run registers this node whenever its entry in the map is outdated, until ctx is done.
func (g *registrar) run(ctx context.Context) {
	g.clusterMap.Follow(ctx, registerBackoff, func(ctx context.Context, m *Map) error {
		if m.Epoch > 0 && proto.Equal(m.NodeByID(g.self.Id), g.self) {
			return nil
		}
		if err := g.registerOnce(ctx, m.Epoch == 0); err != nil && ctx.Err() == nil {
			g.logger.Debug("not registered yet", "error", err)
		}
		return errUnregistered
	})
}

// registerOnce makes one attempt to register this node. needsFirstMap is set if no cluster map exists yet.
func (g *registrar) registerOnce(ctx context.Context, needsFirstMap bool) error {
	ctx, cancel := context.WithTimeout(ctx, registerTimeout)
	defer cancel()

	metaReplica, ok := g.replicas.get(MetaShard)
	if !ok {
		return &NotLeaderError{Shard: MetaShard}
	}

	leads := metaReplica.IsLeader()
	switch {
	case needsFirstMap && leads:
		id := g.dir.identity.Load()
		if id.Plan.Access != g.initialUsers.ID {
			g.logger.Error("--initial-users or --await-restore changed during the bootstrap: revert the change, or start over with empty data directories")
			return errUnregistered
		}
		return g.clusterRecords.CreateMap(ctx, id.Plan, id.Founders, g.peerAddrs, g.self.Tls, g.autoShards, g.initialUsers)
	case leads:
		return g.clusterRecords.UpdateNode(ctx, g.self)
	}

	req, err := proto.Marshal(g.self)
	if err != nil {
		return fmt.Errorf("encode registration: %w", err)
	}
	leader, _ := metaReplica.Leader()
	if leader != "" && leader != g.self.Id {
		_, err = g.transport.Call(ctx, leader, methodRegister, req)
		return err
	}

	// No leader is known, possibly because the leader has a stale address for this node. Send the request to all nodes,
	// concurrently because some may be unreachable.
	m, _ := g.clusterMap.Get()
	errs := make(chan error, len(m.Nodes))
	var wg sync.WaitGroup
	for _, n := range m.Nodes {
		if n.Id == g.self.Id {
			continue
		}
		wg.Go(func() {
			_, err := g.transport.Call(ctx, n.Id, methodRegister, req)
			if err == nil {
				cancel() // one success is enough
			}
			errs <- err
		})
	}
	wg.Wait()
	close(errs)

	for e := range errs {
		if e == nil {
			return nil
		}
		err = errors.Join(err, e)
	}
	return err
}

// serveRegister handles methodRegister.
func (g *registrar) serveRegister(ctx context.Context, from string, req []byte) ([]byte, error) {
	node := new(kvdpb.Node)
	if err := proto.Unmarshal(req, node); err != nil {
		return nil, fmt.Errorf("decode registration: %w", err)
	}
	if node.Id != from {
		return nil, fmt.Errorf("%w: %s tried to register as %s", meta.ErrForeignPeer, from, node.Id)
	}
	return nil, g.clusterRecords.UpdateNode(ctx, node)
}
