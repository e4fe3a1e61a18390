// Package authz authenticates clients and authorizes their requests.
//
// The [Authenticator] reads a request's token or certificate into a [Login], and checks it against the cluster's rules
// (package shard/access). The result is a [Caller], whose methods return the [Permission] that a handler needs to get a
// replica. authorize.go checks individual operations, and denial.go builds the errors. Streams are reauthorized when
// permissions change or a token expires (longrequests.go).
//
// These four types have no exported fields, so a handler can neither construct a granted Permission nor change a Caller.
package authz
