// Package gateway contains the code that the etcd, Consul and HTTP APIs share. It identifies callers and keeps a cluster
// client for each identity, so the nodes authorize and audit these requests like those of any other client.
//
// This package is not a stable API; see docs/internals/formats.md.
package gateway

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/secure/grpctls"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Node is the node that hosts a gateway.
type Node interface {
	// IsMember reports whether the node belongs to a cluster, and has its map and permissions.
	IsMember() bool
	// InternalUser returns the user for the node's own requests, or "" if they need no credentials. ok is false if the
	// other nodes would accept neither.
	InternalUser() (user string, ok bool)
	// LocalMap returns the node's complete cluster map, and the leaders that it knows.
	LocalMap() *kvdpb.GetMapResponse
	// Rights reports whether authentication is enabled.
	Rights() kvdpb.AccessState_Rights
	// UserOf returns the user of a certificate according to the latest access state, or "" if there is none.
	UserOf(ctx context.Context, certificate grpctls.Info) (string, error)
	// Vouches reports whether the other nodes trust this one to forward a user's identity and address.
	Vouches() bool
	// DialClient connects to the client port of a node. If asNode is set, it presents this node's certificate, and
	// otherwise none.
	DialClient(ctx context.Context, addr string, asNode bool) (net.Conn, error)
}

// Reasons for rejecting a caller. Each API maps them to its own error codes.
var (
	// ErrStopping means that the node is shutting down. Clients should use another one.
	ErrStopping = errors.New("the node is stopping")
	// ErrNotMember means that the node is joining its cluster, or was removed from it. Clients should use another one.
	ErrNotMember = fmt.Errorf("%w: the node has not joined a cluster yet, or was removed from it: use another node",
		client.ErrUnavailable)
	// ErrTooManyClients means that all clients in the pool are in use.
	ErrTooManyClients = errors.New("too many distinct users and hosts have requests in progress on this node")
	// ErrTooManyRequests means that a request timed out waiting for a concurrency slot.
	ErrTooManyRequests = errors.New("too many concurrent requests on this node: retry later")
	// ErrInvalidToken means that a token is too long or contains invalid characters.
	ErrInvalidToken = errors.New("the token is malformed")
	// ErrUnknownCertificate means that a certificate is valid, but maps to no user.
	ErrUnknownCertificate = errors.New("the certificate does not belong to any user")
	// ErrPermissionsUnavailable means that this node cannot read the current users and permissions.
	ErrPermissionsUnavailable = errors.New("the node cannot read the current users and permissions")
)

// CheckMember returns ErrNotMember if a node, which may be nil, must not serve clients.
func CheckMember(node Node) error {
	if node != nil && !node.IsMember() {
		return ErrNotMember
	}
	return nil
}

// luaDigits is the precision with which Lua prints numbers. Revisions have 15 or 16 digits, so Lua rounds them.
const luaDigits = 14

// MaxLuaRoundingError returns the largest difference between a number printed by Lua, such as 9.0191969684275e+14, and the
// original. exponent is the one in the text, here 14.
func MaxLuaRoundingError(exponent int) uint64 { return uint64(math.Pow10(exponent-luaDigits+1)) / 2 }
