package etcd

import (
	"context"
	"errors"
	"net/http"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/share"
	"github.com/kvd-io/kvd/server/gateway"
)

// While a response is encoded, it takes this multiple of its size.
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
	v := &callState{server: s, caller: caller, response: responseMemory{s.memory.NewResponse(share.HostOf(caller.Addr)), grpcCopies}}
	if ctx.Value(http.ServerContextKey) != nil {
		v.response.copies = jsonCopies
	}
	return v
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
		if !creds.Certificate.NotBefore().IsZero() {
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

// addResults charges the results of a transaction. Only one that has written nothing can be repeated.
func (r *responseMemory) addResults(results []client.OpResult, hasWritten bool) error {
	bytes := 0
	for _, result := range results {
		bytes += gateway.SizeOf(result.KV)
		for i := range result.KVs {
			bytes += gateway.SizeOf(&result.KVs[i])
		}
	}
	if hasWritten {
		return r.Overdraw(r.copies * bytes)
	}
	return r.Add(r.copies * bytes)
}
