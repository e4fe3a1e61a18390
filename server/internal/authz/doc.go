// Package authz authenticates clients and authorizes their requests.
package authz
