package client

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/kvd-io/kvd/client/internal/cluster"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// DiskCheck is the result of CheckDisk for a node.
type DiskCheck struct {
	Node string
	// Err is the error if the node was not checked completely, or if its Raft log is corrupt.
	Err      error
	Replicas []ReplicaCheck
	// SyncP50 and SyncP99 are latency percentiles of a small write with fsync.
	SyncP50, SyncP99 time.Duration
	Path             string
}

// ReplicaCheck is the result of CheckDisk for a replica.
type ReplicaCheck struct {
	Shard   uint32
	Records uint64
	Faults  []string // one line for each fault
	Path    string
}

// OK reports whether the whole node was checked and has no faults.
func (d DiskCheck) OK() bool {
	if d.Err != nil {
		return false
	}
	for _, r := range d.Replicas {
		if len(r.Faults) > 0 {
			return false
		}
	}
	return true
}

// CheckDisk has all nodes verify every record of every replica and their Raft logs, and measure their disk latency. This
// can take a long time, so there is no default timeout. If the connection to a node breaks, its check starts over.
// Corruption and unreachable nodes are reported in the result, not as errors.
// Errors: ErrUnavailable if no node returns the cluster map, ErrClosed and ctx.Err().
func (a *Admin) CheckDisk(ctx context.Context) ([]DiskCheck, error) {
	m, err := a.ClusterMap(ctx)
	if err != nil {
		return nil, &Error{Op: "check disk", Err: errors.Unwrap(err)}
	}

	checks := make([]DiskCheck, len(m.Nodes))
	errs := a.queryByName(m.nodeNames(), func(i int, n *cluster.Node) error { return a.checkDisk(ctx, n, &checks[i]) })
	for i, err := range errs {
		if isAccessError(err) {
			return nil, &Error{Op: "check disk", Err: err}
		}
		checks[i].Node = m.Nodes[i].ID
		checks[i].Err = err
	}
	return checks, nil
}

// After a lost connection, a node's check is retried for about as long as a restart takes.
const (
	checkDiskRetries = 5
	checkDiskPause   = time.Second
)

func (a *Admin) checkDisk(ctx context.Context, n *cluster.Node, d *DiskCheck) error {
	err := a.checkDiskOnce(ctx, n, d)
	if errors.Is(err, cluster.ErrConnBroken) {
		for range checkDiskRetries {
			if notify.Pause(ctx, checkDiskPause) != nil {
				break
			}
			err = a.checkDiskOnce(ctx, n, d)
			if !errors.Is(err, cluster.ErrConnBroken) && !errors.Is(err, cluster.ErrNotSent) {
				break
			}
		}
	}
	return cmp.Or(err, d.Err)
}

func (a *Admin) checkDiskOnce(ctx context.Context, n *cluster.Node, d *DiskCheck) error {
	return a.client.cluster.QueryWithoutTimeout(ctx, n, func(ctx context.Context, conn *grpc.ClientConn) error {
		stream, err := kvdpb.NewClusterClient(conn).CheckDisk(ctx, &kvdpb.CheckDiskRequest{Header: a.client.cluster.Header(0)})
		for err == nil {
			var resp *kvdpb.CheckDiskResponse
			resp, err = stream.Recv()
			if err != nil {
				break
			}
			d.add(resp)
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		return err
	})
}

// add merges a response, which describes either one replica or the disk itself.
func (d *DiskCheck) add(resp *kvdpb.CheckDiskResponse) {
	if resp.Shard != nil {
		// An earlier attempt may have checked the replica. Its faults stay, even if they have been repaired since.
		if slices.ContainsFunc(d.Replicas, func(r ReplicaCheck) bool { return r.Shard == *resp.Shard && len(r.Faults) > 0 }) {
			return
		}
		d.Replicas = slices.DeleteFunc(d.Replicas, func(r ReplicaCheck) bool { return r.Shard == *resp.Shard })
		d.Replicas = append(d.Replicas, ReplicaCheck{
			Shard:   *resp.Shard,
			Records: resp.Records,
			Faults:  resp.Faults,
			Path:    resp.Path,
		})
		return
	}

	d.SyncP50 = time.Duration(resp.SyncP50Us) * time.Microsecond
	d.SyncP99 = time.Duration(resp.SyncP99Us) * time.Microsecond
	d.Path = resp.Path
	if len(resp.Faults) > 0 {
		d.Err = errors.New(resp.Faults[0])
	}
}
