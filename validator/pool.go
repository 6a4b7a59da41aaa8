package main

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/ethereum/go-ethereum/common"
	"github.com/ethereum/go-ethereum/core"
	"github.com/ethereum/go-ethereum/core/state"
	"github.com/ethereum/go-ethereum/core/txpool"
	"github.com/ethereum/go-ethereum/core/types"
	"github.com/ethereum/go-ethereum/params"
	"github.com/ethereum/go-ethereum/rlp"
)

const (
	maxTransactionBytes = 128 << 10
	maxWaitingPerSite   = 256
	maxWaitingBytes     = 2 << 20 // Per site.
	maxWait             = 10 * time.Minute
)

var errQueueFull = errors.New("too many transactions of this site are waiting, which may have used up its quota")

// entry is a waiting transaction. Its exported fields are what nodes gossip.
type entry struct {
	Tx      *types.Transaction
	Sponsor sponsorship

	encoded       []byte
	sender, payer common.Address
	received      time.Time
}

// pool holds one bounded queue for each site. go-ethereum's pool makes room by price, so where gas is free, whoever
// fills it first shuts out everybody else.
type pool struct {
	config *params.ChainConfig
	signer types.Signer

	mutex  sync.Mutex
	tip    *tip
	open   func() *state.StateDB // Opens the state at tip.
	queues map[common.Address][]*entry
}

// reset moves to a new block, and drops the transactions that can no longer run.
func (p *pool) reset(tip *tip, open func() *state.StateDB) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.tip, p.open = tip, open
	db := open()
	p.drop(func(e *entry) bool {
		account, err := payer(tip.sites, e.sender, e.Sponsor)
		return err != nil || account != e.payer || e.Tx.Nonce() < db.GetNonce(e.sender)
	})
}

func (p *pool) drop(isObsolete func(*entry) bool) {
	for account, queue := range p.queues {
		p.queues[account] = slices.DeleteFunc(queue, isObsolete)
	}
}

// add queues an untrusted entry, unless exactly that one is queued, and reports whether it could run now.
func (p *pool) add(encoded []byte) (canRun bool, err error) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	e, err := p.validate(encoded)
	if err != nil {
		return false, err
	}
	nonce := p.open().GetNonce(e.sender)
	if e.Tx.Nonce() < nonce {
		return false, core.ErrNonceTooLow
	}
	if err := p.enqueue(e); err != nil {
		return false, err
	}
	return e.Tx.Nonce() == nonce && newBudget(p.tip, p.tip.nextTime()).spend(e.payer, e.Tx), nil
}

func (p *pool) validate(encoded []byte) (e *entry, err error) {
	e = &entry{encoded: encoded, received: time.Now()}
	if err = rlp.DecodeBytes(encoded, e); err != nil {
		return nil, err
	}
	if err = txpool.ValidateTransaction(e.Tx, p.tip.header, p.signer, &txpool.ValidationOptions{
		Config: p.config, Accept: transactionTypes, MaxSize: maxTransactionBytes, MinTip: common.Big0,
	}); err != nil {
		return nil, err
	}
	if e.Tx.Cost().Sign() != 0 {
		return nil, core.ErrInsufficientFunds
	}
	if e.sender, err = verifyTransaction(p.signer, e.Tx, e.Sponsor); err != nil {
		return nil, err
	}
	e.payer, err = payer(p.tip.sites, e.sender, e.Sponsor)
	return e, err
}

func (p *pool) enqueue(e *entry) error {
	queue, size := p.queues[e.payer], len(e.encoded)
	for _, other := range queue {
		switch size += len(other.encoded); {
		case slices.Equal(other.encoded, e.encoded):
			return nil
		case other.Tx.Hash() == e.Tx.Hash():
			return txpool.ErrAlreadyKnown
		case other.sender == e.sender && other.Tx.Nonce() == e.Tx.Nonce():
			return txpool.ErrReplaceUnderpriced
		}
	}
	if len(queue) >= maxWaitingPerSite || size > maxWaitingBytes {
		return errQueueFull
	}
	p.queues[e.payer] = append(queue, e)
	return nil
}

// take selects the transactions for a block. Sites take turns, beginning with the one that has used the least.
func (p *pool) take(blockTime uint64) (selected []*entry, debts []debt) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	db, taken := p.open(), map[common.Address]uint64{}
	p.drop(func(e *entry) bool { return time.Since(e.received) > maxWait && e.Tx.Nonce() > db.GetNonce(e.sender) })
	budget := newBudget(p.tip, max(blockTime, p.tip.header.Time))
	turns := slices.SortedFunc(maps.Keys(p.queues), func(x, y common.Address) int {
		return cmp.Compare(budget.debts[x], budget.debts[y])
	})
	for ; len(turns) > 0; turns = turns[1:] {
		for _, e := range p.queues[turns[0]] {
			if e.Tx.Nonce() == db.GetNonce(e.sender)+taken[e.sender] && budget.spend(e.payer, e.Tx) {
				selected, turns = append(selected, e), append(turns, e.payer)
				taken[e.sender]++
				break
			}
		}
	}
	return selected, budget.sortedDebts()
}

// nextNonce counts a sender's transactions that are in a block or waiting, up to the first gap.
func (p *pool) nextNonce(sender common.Address) uint64 {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	nonce, waiting := p.open().GetNonce(sender), map[uint64]bool{}
	for _, queue := range p.queues {
		for _, e := range queue {
			if e.sender == sender {
				waiting[e.Tx.Nonce()] = true
			}
		}
	}
	for waiting[nonce] {
		nonce++
	}
	return nonce
}
