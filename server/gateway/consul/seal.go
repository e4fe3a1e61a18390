package consul

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

// If authentication is enabled, nodes run a check with the permissions of the user who registered it. But a user who may
// write the keys of a service could write a check without this API, with the name of another user and the address of
// another host. So the node that accepts a registration adds a seal, an HMAC with a secret that only nodes can read.
// The checkRunner rejects checks without a valid seal.

// secretCacheTime is how long a node uses the secret without reading it again.
const secretCacheTime = time.Minute

// sealSecret is a cached copy of the secret.
type sealSecret struct {
	key    []byte
	readAt time.Time
}

// nodeLogin returns the login with which nodes read the catalog, and do other work that is not for a user.
func (s *Server) nodeLogin() gateway.Login {
	if s.node.Rights() == kvdpb.AccessState_RIGHTS_OFF || !s.node.Vouches() {
		return gateway.Login{}
	}
	return gateway.Login{User: kvdpb.ConsulNodesUser}
}

// readOrCreateSealSecret returns the secret for seals. The first node that needs one creates it.
func (s *Server) readOrCreateSealSecret(ctx context.Context) ([]byte, error) {
	if cached := s.secret.Load(); cached != nil && time.Since(cached.readAt) < secretCacheTime {
		return cached.key, nil
	}

	kvc, release, err := s.clients.Acquire(s.nodeLogin())
	if err != nil {
		return nil, err
	}
	defer release(false /* rejected */)

	res, err := kvc.GetWithInfo(ctx, kvdpb.ConsulSecretKey)
	if err == nil && !res.Found {
		secret := make([]byte, sha256.Size)
		_, _ = rand.Read(secret) // it never fails
		_, err = kvc.Txn(ctx, client.Txn{
			If:   []client.Compare{client.IfMissing(kvdpb.ConsulSecretKey)},
			Then: []client.Op{client.OpPut(kvdpb.ConsulSecretKey, secret, client.AllowReserved())},
		})
		if err == nil {
			res, err = kvc.GetWithInfo(ctx, kvdpb.ConsulSecretKey) // another node may have created it first
		}
	}
	if err != nil {
		return nil, fmt.Errorf("read the nodes' shared secret: %w", err)
	}

	s.secret.Store(&sealSecret{res.KV.Value, time.Now()})
	return res.KV.Value, nil
}

// computeSeal returns the seal of the check stored at key. It covers the check's target and owner, but not its mutable
// status.
func (r *checkRecord) computeSeal(key string, secret []byte) []byte {
	sealed := *r
	sealed.check = check{}
	sealed.Seal = nil
	mac := hmac.New(sha256.New, secret)
	fmt.Fprintf(mac, "%d %s%s", len(key), key, encodeJSON(sealed))
	return mac.Sum(nil)
}

// sealCheck adds the user and the seal to a check that needs them.
func (r *registration) sealCheck(key string, record *checkRecord) error {
	if !record.needsCheckRunner() || r.nodeLogin().User == "" {
		return nil
	}

	if r.user == "" {
		caller, err := r.client.Admin().WhoAmI(r.ctx)
		if err != nil || caller.User == "" {
			return err
		}
		r.user = caller.User
	}

	secret, err := r.readOrCreateSealSecret(r.ctx)
	if err != nil {
		return err
	}
	record.User = r.user
	record.Seal = record.computeSeal(key, secret)
	return nil
}

// loginFor returns the login with which the runner executes a check. ok is false if authentication is enabled and the
// check has no valid seal.
func (k *checkRunner) loginFor(ctx context.Context, chk *directoryCheck) (login gateway.Login, ok bool, err error) {
	switch mode := k.node.Rights(); {
	case mode == kvdpb.AccessState_RIGHTS_OFF:
		return gateway.Login{}, true, nil
	case chk.User == "" || !k.node.Vouches():
		return gateway.Login{}, mode != kvdpb.AccessState_RIGHTS_ON, nil
	}

	secret, err := k.readOrCreateSealSecret(ctx)
	if err != nil {
		return gateway.Login{}, false, err
	}
	want := chk.computeSeal(k.keyLayout.recordKey(chk.recordPath), secret)
	return gateway.Login{User: chk.User}, hmac.Equal(chk.Seal, want), nil
}
