package follow

import (
	"context"
	"errors"
	"slices"

	"github.com/kvd-io/kvd/client"
)

// RequiresAuthentication reports whether a cluster has authentication enabled.
func RequiresAuthentication(ctx context.Context, c *client.Client) (bool, error) {
	me, err := c.Admin().WhoAmI(ctx)
	if errors.Is(err, client.ErrUnauthenticated) {
		// A cluster without authentication ignores invalid credentials in all other requests.
		_, err := c.Admin().Quotas(ctx)
		return false, err
	}
	return me.Mode == client.AccessOn, err
}

// IsAdministrator reports whether an identity may change users and roles.
func IsAdministrator(me client.Identity) bool {
	return slices.ContainsFunc(me.Rights, func(p client.Permission) bool { return p.Kind == "admin" })
}
