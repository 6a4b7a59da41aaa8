package main

import (
	"errors"
	"slices"

	"github.com/cometbft/cometbft/crypto/ed25519"
	"github.com/ethereum/go-ethereum/common"
	"github.com/ethereum/go-ethereum/core/types"
)

// Gas is free and anybody can make up accounts, so each transaction is charged to a site. A site's debt may reach
// quotaBurst, and shrinks by quotaPerSecond. Gas bounds disk use too, since a byte of a log costs 8.
const (
	quotaBurst     = 2_000_000_000
	quotaPerSecond = 100_000
	minCharge      = 100_000 // Covers the block that even the smallest transaction causes.
)

var errNoSponsor = errors.New("the node that received the transaction has not registered for one of the chain's sites")

// sponsorship is a node's consent that a transaction is charged to its site.
type sponsorship struct {
	Key       common.Hash
	Signature [ed25519.SignatureSize]byte
}

// CometBFT signs only messages that begin with their length, so the leading zero rules out any confusion with a vote.
func sponsoredMessage(tx *types.Transaction) []byte {
	return append([]byte("\x00swarmp2p sponsorship"), tx.Hash().Bytes()...)
}

func sponsor(key ed25519.PrivKey, tx *types.Transaction) sponsorship {
	signature := must(key.Sign(sponsoredMessage(tx)))
	return sponsorship{common.Hash(key.PubKey().Bytes()), [ed25519.SignatureSize]byte(signature)}
}

func (s sponsorship) covers(tx *types.Transaction) bool {
	return s.Key != common.Hash{} && ed25519.PubKey(s.Key[:]).VerifySignature(sponsoredMessage(tx), s.Signature[:])
}

// payer returns the site that is charged. A site pays for its own account, which lets it register its first key.
func payer(sites []site, sender common.Address, s sponsorship) (common.Address, error) {
	index := slices.IndexFunc(sites, func(site site) bool { return site.Account == sender })
	if index < 0 {
		index = slices.IndexFunc(sites, func(site site) bool { return site.Key == s.Key })
	}
	if index < 0 {
		return common.Address{}, errNoSponsor
	}
	return sites[index].Account, nil
}

func charge(tx *types.Transaction) uint64 { return max(minCharge, tx.Gas(), 8*tx.Size()) }

type debt struct {
	Account common.Address
	Gas     uint64
}

// budget tracks what still fits into one block and into each site's quota.
type budget struct {
	debts      map[common.Address]uint64
	gas, bytes uint64
}

// newBudget begins a block at a time that is not before its parent's.
func newBudget(parent *tip, time uint64) *budget {
	b, repaid := &budget{debts: map[common.Address]uint64{}}, min(time-parent.header.Time, quotaBurst)*quotaPerSecond
	for _, debt := range parent.debts {
		if debt.Gas > repaid {
			b.debts[debt.Account] = debt.Gas - repaid
		}
	}
	return b
}

// spend charges a transaction if it fits, and reports whether it did.
func (b *budget) spend(account common.Address, tx *types.Transaction) bool {
	gas := charge(tx)
	if gas > usableGas-b.gas || gas > quotaBurst-b.debts[account] || tx.Size() > usableBytes-b.bytes {
		return false
	}
	b.gas, b.bytes, b.debts[account] = b.gas+gas, b.bytes+tx.Size(), b.debts[account]+gas
	return true
}

func (b *budget) sortedDebts() (debts []debt) {
	for account, gas := range b.debts {
		debts = append(debts, debt{account, gas})
	}
	slices.SortFunc(debts, func(x, y debt) int { return x.Account.Cmp(y.Account) })
	return debts
}
