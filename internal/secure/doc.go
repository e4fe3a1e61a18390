// Package secure authenticates nodes and clients over TLS.
//
// A [Source] holds the certificates of a node or client, and reloads them when they change. Its methods return a TLS
// configuration for each role:
//
//	node dials node     ConfigToNode      the certificate must identify the dialed node
//	node accepts node   ConfigFromNodes   the certificate must identify a node
//	client dials node   ConfigToServer    the certificate must identify a node, or match the host
//	node accepts client ConfigFromClients a certificate is optional
//
// An [Identity] is a name in a certificate, such as kvd:node/n1 or kvd:user/alice, and never an address. In all roles, the
// function verify decides whether a peer is accepted. It rejects certificates with several or unclear names.
//
// A [Port] distinguishes TLS from plaintext by the first byte of a connection, so that one port can accept both. [Listen]
// applies a Port to a listener, and package grpctls to gRPC. Package ca creates certificates.
//
// Package socket tunes connections before TLS is added.
package secure
