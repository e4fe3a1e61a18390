package etcd

import (
	"context"
	"errors"
	"net/http"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/share"
	"github.com/kvd-io/kvd/server/gateway"
)

// Peak memory use while a response is encoded, as a multiple of its size.
const (
	grpcCopies = 2
	jsonCopies = 4
)

// responseMemory is the memory of a request's response, until the handler returns. The transport then charges the encoded
// message until the client has read it.
type responseMemory struct {
	gateway.Response
	copies int
}

func (s *Server) newCallState(ctx context.Context) *callState {
	caller := credentialsOf(ctx, tokenOf(ctx))
	state := &callState{
		server:   s,
		caller:   caller,
		response: responseMemory{Response: s.memory.NewResponse(share.HostOf(caller.Addr)), copies: grpcCopies},
	}
	if ctx.Value(http.ServerContextKey) != nil {
		state.response.copies = jsonCopies
	}
	state.response.SetCopies(state.response.copies)
	return state
}

// authenticate checks a client's credentials before its large request is read.
func (s *Server) authenticate(ctx context.Context) error {
	if s.node == nil {
		return nil
	}

	if !s.node.IsMember() {
		return errNotMember
	}

	creds := credentialsOf(ctx, tokenOf(ctx))
	err := gateway.Authenticate(ctx, s.node, "etcd", creds)
	if err == nil {
		return nil
	}

	// Only a client that has a token should try to renew it.
	if errors.Is(err, client.ErrUnauthenticated) && creds.Token == "" {
		err = errUserEmpty
		hasCertificate := !creds.Certificate.IssuedAt.IsZero()
		if hasCertificate {
			err = gateway.ErrUnknownCertificate
		}
	}
	return s.rejectUnread(err)
}

func stateOf(ctx context.Context) *callState { return ctx.Value(callStateKey{}).(*callState) }

// responseOf returns the memory for the response to a request. Only the goroutine of the handler may use it.
func responseOf(ctx context.Context) *responseMemory {
	return &stateOf(ctx).response
}

// addKey charges a key of the response: see gateway.Response.Collect.
func (r *responseMemory) addKey(kv *client.KeyValue) error {
	return r.Add(r.copies * gateway.SizeOf(kv))
}

// addResults charges the results of a transaction, which its grant has covered. A transaction that has written cannot be retried,
// so its results may overdraw the budget.
func (r *responseMemory) addResults(results []client.OpResult, hasWritten bool) error {
	bytes := gateway.SizeOfResults(results)
	if hasWritten {
		return r.Overdraw(r.copies * bytes)
	}
	return r.Add(r.copies * bytes)
}
