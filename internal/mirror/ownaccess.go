package mirror

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// checkOwnAccess returns ErrWouldReplace if a first copy would delete or overwrite a user, role, token or quota of the target's own.
//
// It does not repeat the check once the target is a standby, because closing it counts as a change of its records.
func (m *mirror) checkOwnAccess(ctx context.Context) error {
	wasMirrored := m.partitions[0].cursor.State != "" || (m.isFormerSource() && m.reversed.Access)
	if wasMirrored || !m.mirrorsAccess() {
		return nil
	}

	pair, err := readAccess(ctx, m.source, m.target)
	if err != nil {
		return fmt.Errorf("compare users and quotas: %w", err)
	}
	// Read the mode last, because another process may have closed the target just now.
	me, err := m.target.Admin().WhoAmI(ctx)
	if err != nil {
		return fmt.Errorf("query the target: %w", err)
	}
	if me.Standby || isOnlySeeded(pair.target.State) {
		return nil
	}

	own := pair.ownQuotas()
	if !pair.locksOut(me.Credential) {
		own = append(own, pair.ownUsers()...)
	}
	if len(own) == 0 {
		return nil
	}

	const maxNamed = 10
	return fmt.Errorf("%w: a copy would delete or overwrite %d of the target's users, roles, tokens and quotas, such as %s; "+
		"pass --access=false to keep them, or --replace to proceed", ErrWouldReplace, len(own), strings.Join(own[:min(len(own), maxNamed)], ", "))
}

// isOnlySeeded reports whether all access records of a cluster come from its bootstrap and from one restore of users, which is how a
// standby is set up. A bootstrap does not count as a change.
func isOnlySeeded(state *kvdpb.AccessState) bool {
	return state.GetChanges() == 0 || (state.GetChanges() == 1 && state.GetUsersRestored())
}

// locksOut reports whether a client.Identity.Credential is a token that the source lacks. The target then rejects the source's users.
func (p accessPair) locksOut(credential string) bool {
	id, isToken := strings.CutPrefix(credential, "token ")
	return isToken && !slices.ContainsFunc(p.source.Tokens, func(t *kvdpb.Token) bool { return t.Id == id })
}

// ownQuotas names the target's quotas that the source lacks, or has with other limits.
func (p accessPair) ownQuotas() []string {
	return onlyIn(p.target.State.GetQuotas(), p.source.State.GetQuotas(), func(q *kvdpb.Quota) string {
		return "quota on " + kvdpb.KeyText(q.Prefix)
	})
}

// ownUsers is ownQuotas for users, roles and tokens.
func (p accessPair) ownUsers() []string {
	return slices.Concat(
		onlyIn(p.target.Users, p.source.Users, func(u *kvdpb.User) string { return "user " + u.Name }),
		onlyIn(p.target.Roles, p.source.Roles, func(r *kvdpb.Role) string { return "role " + r.Name }),
		onlyIn(p.target.Tokens, p.source.Tokens, func(t *kvdpb.Token) string { return "token " + t.Id + " of " + t.User }),
	)
}

// onlyIn returns the names of the records that have no equal among others.
func onlyIn[T proto.Message](records, others []T, nameOf func(T) string) (names []string) {
	byName := make(map[string]T, len(others))
	for _, other := range others {
		byName[nameOf(other)] = other
	}
	for _, record := range records {
		if name := nameOf(record); !proto.Equal(record, byName[name]) {
			names = append(names, name)
		}
	}
	return names
}
