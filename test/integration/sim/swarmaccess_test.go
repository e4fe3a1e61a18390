package sim

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/test/harness/workload"
)

const (
	pathRevokedToken = "revoked token rejected"
	pathDeletedUser  = "deleted user's certificate rejected"
	pathDenied       = "write without permission denied"
)

var _ = registerFeatures(
	feature{
		name:       "auth",
		percent:    15,
		background: true,
		constant:   true,
		paths:      []string{pathRevokedToken, pathDeletedUser, pathDenied},
		configure:  useClusterKey,
		start:      startTokenRotation,
	},
	feature{
		name:       "quotas",
		percent:    15,
		background: true,
		needs:      []string{"owners"},
		uses:       smallKeyspace,
		start:      func(s *swarm) { s.disturb("accountant", s.changeQuotas) },
	},
)

func useClusterKey(s *swarm) {
	s.config.ClusterKeyFile = filepath.Join(s.config.Dir, "cluster.key")
	s.report(os.WriteFile(s.config.ClusterKeyFile, []byte(strings.Repeat("7", 64)), 0o600))
}

// tokenForPrefix creates a user who may use only a prefix. It returns no token if authentication is disabled.
func (s *swarm) tokenForPrefix(user, prefix string) string {
	if !s.has("auth") {
		return ""
	}

	ctx := s.deadline(recoverTimeout)
	role := client.RoleChange{Name: user, RawPrefixes: true}
	for _, kind := range []string{"read", "write", "lock"} {
		role.Grant = append(role.Grant, client.Permission{Kind: kind, Prefix: prefix})
	}
	_, err := s.admin.Admin().UpdateRole(ctx, role)
	s.report(err)

	created, err := s.admin.Admin().UpdateUser(ctx, client.UserChange{Name: user, Create: true, AddRoles: []string{user}, Token: new(client.NewToken)})
	s.report(err)
	return created.Token
}

// startTokenRotation creates, uses and revokes tokens. A token works only within its permissions, and only until it is revoked.
func startTokenRotation(s *swarm) {
	token := s.tokenForPrefix("visitor", "visitor/")
	for _, key := range []string{"visitor/listed", "unlisted"} {
		_, err := s.admin.Put(s.deadline(recoverTimeout), key, nil)
		s.report(err)
	}

	cfg := s.cluster.clientConfig("visitor", s.clientConfig("visitor"))
	cfg.Timeout = s.callTimeout()
	s.disturb("issuer", func(ctx context.Context, admin *client.Admin, rng *rand.Rand) {
		for sleepFor(ctx, durationBelow(rng, 10*time.Second)) {
			s.report(s.rotateToken(ctx, admin, cfg))
			if rng.IntN(2) == 0 {
				s.report(s.reuseUserName(ctx, admin, cfg, fmt.Sprint("guest", rng.Uint32())))
			}
		}
	})

	s.atEnd(readPhase, func(ctx context.Context, cl *client.Client) error {
		found, err := cl.GetMany(ctx, []string{"forbidden", "visitor/revoked", "visitor/deleted"})
		if len(found.KVs) > 0 {
			return fmt.Errorf("unauthorized writes were executed: %v", found.KVs)
		}
		return errors.Join(err, s.checkVisitorListing(ctx, token))
	})
}

// checkVisitorListing checks that the visitor can list the root directory, and finds its own directory and nothing else.
func (s *swarm) checkVisitorListing(ctx context.Context, token string) error {
	cfg := s.cluster.clientConfig("visitor", client.Config{})
	cfg.Token = token
	visitor, err := client.New(cfg)
	if err != nil {
		return err
	}
	defer visitor.Close()

	keys, err := visitor.Internal().Readable(ctx)
	if err != nil {
		return err
	}
	var names []string
	for entry, err := range keys.List(ctx, "" /* prefix */, "" /* after */) {
		if err != nil {
			return err
		}
		names = append(names, entry.Name)
	}
	if want := []string{"visitor/"}; !slices.Equal(names, want) {
		return fmt.Errorf("the visitor's listing is %q, want %q", names, want)
	}
	return nil
}

func (s *swarm) rotateToken(ctx context.Context, admin *client.Admin, cfg client.Config) error {
	created, createErr := admin.CreateToken(ctx, "visitor", client.NewToken{})
	if known := createErr == nil && len(created.Late) == 0; !known {
		return nil
	}
	s.identities.Add("token", created.TokenID)
	cfg.Token = created.Token

	// No node relays for a revoked token, so such a request times out if the client cannot reach the leader directly.
	var isRevoked atomic.Bool
	if checkBound := cfg.Trace; checkBound != nil {
		cfg.Trace = func(ctx context.Context, call client.Trace) {
			if !isRevoked.Load() || !s.has("relays") {
				checkBound(ctx, call)
			}
		}
	}
	visitor, err := client.New(cfg)
	if err != nil {
		return err
	}
	defer visitor.Close()

	if _, err := visitor.Put(ctx, "visitor/valid", nil); errors.Is(err, client.ErrUnauthenticated) || errors.Is(err, client.ErrDenied) {
		return fmt.Errorf("a valid token was rejected at %v: %w", s.recorder.Elapsed(), err)
	}
	if _, err := visitor.Put(ctx, "forbidden", nil); errors.Is(err, client.ErrDenied) {
		s.reached(pathDenied)
	}

	if revoked, err := admin.RevokeToken(ctx, created.TokenID); err == nil && len(revoked.Late) == 0 {
		isRevoked.Store(true)
		if _, err := visitor.Put(ctx, "visitor/revoked", nil); errors.Is(err, client.ErrUnauthenticated) {
			s.reached(pathRevokedToken)
		}
	}
	return nil
}

// reuseUserName deletes a user and creates another with that name. The first one's certificate must not identify the second.
func (s *swarm) reuseUserName(ctx context.Context, admin *client.Admin, cfg client.Config, name string) error {
	// Issue it before the time of any node, whose clocks may have jumped.
	certificate, err := issueCertificate(s.cluster, name, time.Now().Add(-month))
	if err != nil {
		return err
	}
	cfg.Token = ""
	cfg.Trace = nil // no node relays for this client, so its request may time out
	cfg.TLS = s.cluster.ClientTLS()
	cfg.TLS.Certificates = []tls.Certificate{certificate}
	former, err := client.New(cfg)
	if err != nil {
		return err
	}
	defer former.Close()

	isEnforced := func(changed client.AccessChanged, err error) bool { return err == nil && len(changed.Late) == 0 }
	create := client.UserChange{Name: name, Create: true, AddRoles: []string{"visitor"}}
	isReused := isEnforced(admin.UpdateUser(ctx, create)) && isEnforced(admin.DeleteUser(ctx, name)) && isEnforced(admin.UpdateUser(ctx, create))
	if !isReused {
		return nil
	}
	if _, err := former.Put(ctx, "visitor/deleted", nil); errors.Is(err, client.ErrUnauthenticated) {
		s.reached(pathDeletedUser)
	}
	return nil
}

// changeQuotas gives the owners quotas that are often full. Their oracle checks that a rejected write has no effect.
func (s *swarm) changeQuotas(ctx context.Context, admin *client.Admin, rng *rand.Rand) {
	for sleepFor(ctx, durationBelow(rng, 10*time.Second)) {
		change := client.QuotaChange{Prefix: workload.OwnerPrefix(rng.IntN(s.ownerCount())), Keys: new(1 + rng.Uint64N(10))}
		if _, err := admin.SetQuota(context.WithoutCancel(ctx), change); err == nil {
			s.active("quotas")
		}
	}
}
