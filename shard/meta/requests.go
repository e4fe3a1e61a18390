package meta

import (
	"context"
	"errors"
	"reflect"

	"github.com/kvd-io/kvd/proto/peerpb"
)

// request is a request from a node to the meta shard's leader.
type request struct {
	*peerpb.MetaRequest
	from string // name of the node
}

// handlers maps each request type to its handler, which fills in its part of the reply.
var handlers = map[reflect.Type]func(c *Controller, ctx context.Context, req request, reply *peerpb.MetaReply) error{
	reflect.TypeFor[*peerpb.MetaRequest_Access]():         (*Controller).changeAccess,
	reflect.TypeFor[*peerpb.MetaRequest_Archive]():        (*Controller).noteArchive,
	reflect.TypeFor[*peerpb.MetaRequest_FinishUpgrade]():  (*Controller).finishUpgrade,
	reflect.TypeFor[*peerpb.MetaRequest_Join]():           (*Controller).joinNode,
	reflect.TypeFor[*peerpb.MetaRequest_Members]():        (*Controller).getMembers,
	reflect.TypeFor[*peerpb.MetaRequest_Policy]():         (*Controller).setPolicy,
	reflect.TypeFor[*peerpb.MetaRequest_Recover]():        (*Controller).applyRecovery,
	reflect.TypeFor[*peerpb.MetaRequest_Report]():         (*Controller).acceptReport,
	reflect.TypeFor[*peerpb.MetaRequest_Shards]():         (*Controller).setShards,
	reflect.TypeFor[*peerpb.MetaRequest_CreateKeyspace](): (*Controller).createKeyspace,
	reflect.TypeFor[*peerpb.MetaRequest_State]():          (*Controller).getState,
	reflect.TypeFor[*peerpb.MetaRequest_NodeChange]():     (*Controller).setNodeState,
}

// Serve handles a request from a node, possibly this one. It fails if this node does not lead the meta shard.
func (c *Controller) Serve(ctx context.Context, from string, req *peerpb.MetaRequest) (*peerpb.MetaReply, error) {
	r, err := c.records.replica()
	if err != nil {
		return nil, err
	}
	term, err := r.AwaitLeadership(ctx)
	if err != nil {
		return nil, err
	}
	c.reports.startTerm(term)

	handle := handlers[reflect.TypeOf(req.Op)]
	reply := new(peerpb.MetaReply)
	m, _ := c.cfg.CurrentMap()
	unmigrated := m.CheckMigrated(c.cfg.Alive)
	switch {
	case handle == nil:
		err = Reject("node " + from + " sent a request that the release on node " + c.cfg.Node + " does not support")
	case unmigrated != nil && !servesBeforeMigration(req):
		err = unmigrated
	default:
		err = handle(c, ctx, request{req, from}, reply)
	}

	switch {
	case errors.Is(err, ErrRejected):
		return &peerpb.MetaReply{Rejection: err.Error()}, nil
	case err != nil:
		return nil, err
	}
	return reply, nil
}
