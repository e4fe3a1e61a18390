package grpcapi

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvd-io/kvd/fsm"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/logpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/keys"
	"github.com/kvd-io/kvd/shard"
	"github.com/kvd-io/kvd/store"
)

// commandSlab allocates the log commands of one message together.
type commandSlab struct {
	commands []logpb.Command
	puts     []logpb.Put
	putOps   []logpb.Command_Put
}

func newCommandSlab(n int) *commandSlab {
	return &commandSlab{
		commands: make([]logpb.Command, 0, n),
		puts:     make([]logpb.Put, 0, n),
		putOps:   make([]logpb.Command_Put, 0, n),
	}
}

// add converts a write that checkWrite has accepted.
func (c *commandSlab) add(op *kvdpb.WriteOp) *logpb.Command {
	c.commands = c.commands[:len(c.commands)+1]
	cmd := &c.commands[len(c.commands)-1]
	cmd.Seq = op.Seq

	switch w := op.Op.(type) {
	case *kvdpb.WriteOp_Put:
		c.puts = c.puts[:len(c.puts)+1]
		put := &c.puts[len(c.puts)-1]
		convertPut(put, w.Put)
		put.IfRevision = w.Put.IfRevision
		c.putOps = append(c.putOps, logpb.Command_Put{Put: put})
		cmd.Op = &c.putOps[len(c.putOps)-1]
	case *kvdpb.WriteOp_Delete:
		cmd.Op = &logpb.Command_Delete{Delete: &logpb.Delete{Key: w.Delete.Key, IfRevision: w.Delete.IfRevision}}
	case *kvdpb.WriteOp_Lock:
		cmd.Op = &logpb.Command_Lock{Lock: lockCommand(w.Lock)}
	}
	return cmd
}

// previousVersion reads the version that a write has replaced, at the revision just before the write. Outcomes have no
// values, so that a shard can remember many of them for retries.
func previousVersion(ctx context.Context, st *store.Store, ttls shardTTLs, key []byte, out *fsm.Outcome) (*kvdpb.KeyValue, error) {
	v, ok, err := st.Get(ctx, key, out.Revision-1)
	compacted := errors.Is(err, store.ErrCompacted)
	if err == nil {
		compacted = !ok || v.ModRevision != out.PrevRevision
	}
	if compacted {
		return nil, apierr.Errorf(kvdpb.Reason_REASON_ANSWER_LOST,
			"the write was executed, but the previous value has since been compacted")
	}
	if err != nil {
		return nil, fmt.Errorf("%w: the write was executed, but the previous value could not be read: %w",
			shard.ErrOutcomeUnknown, err)
	}
	return keys.ToKeyValue(ctx, ttls, v), nil
}
