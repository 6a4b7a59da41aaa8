package main

import (
	"errors"
	"fmt"
	"slices"

	"github.com/ethereum/go-ethereum/common"
	"github.com/ethereum/go-ethereum/core/types"
	"github.com/ethereum/go-ethereum/rlp"
)

const (
	// A block that used more than half of its gas limit would raise the base fee from 0 to 1 wei. The fee never falls
	// back, and nobody has funds, so the chain would be dead.
	gasLimit       = 60_000_000
	usableGas      = gasLimit / 2
	usableBytes    = 512 << 10
	clockTolerance = 10 // Seconds.

	// Without blobs and delegations (EIP-7702), no transaction can invalidate that of another sender.
	transactionTypes = 1<<types.LegacyTxType | 1<<types.AccessListTxType | 1<<types.DynamicFeeTxType
)

// proposal is the only entry of a CometBFT block.
type proposal struct {
	Block    *types.Block
	Sponsors []sponsorship // One for each transaction.
	Debts    []debt        // After this block. Carrying them spares the node a database of its own.
}

func decodeProposal(entries [][]byte) (*proposal, error) {
	p := new(proposal)
	if len(entries) != 1 || rlp.DecodeBytes(entries[0], p) != nil || len(p.Sponsors) != len(p.Block.Transactions()) {
		return nil, errors.New("it is malformed")
	}
	return p, p.Block.SanityCheck()
}

// checkRules applies the rules that go-ethereum leaves to the consensus layer. It depends on nothing but the chain.
func (p *proposal) checkRules(parent *tip, signer types.Signer) error {
	switch block := p.Block; {
	case block.ParentHash() != parent.header.Hash() || block.NumberU64() != parent.header.Number.Uint64()+1 ||
		block.Time() < parent.header.Time:
		return errors.New("it does not follow the latest block")
	case block.GasLimit() != gasLimit:
		return errors.New("it changes the gas limit")
	case len(block.Withdrawals()) > 0:
		return errors.New("it creates money")
	case block.MixDigest() != common.Hash{}:
		return errors.New("it offers contracts a random number that its proposer chose")
	}
	budget := newBudget(parent, p.Block.Time())
	for index, tx := range p.Block.Transactions() {
		sender, err := verifyTransaction(signer, tx, p.Sponsors[index])
		if err != nil {
			return err
		}
		account, err := payer(parent.sites, sender, p.Sponsors[index])
		if err != nil {
			return err
		}
		if !budget.spend(account, tx) {
			return fmt.Errorf("it is too large, or exceeds the quota of %s", account)
		}
	}
	if !slices.Equal(p.Debts, budget.sortedDebts()) {
		return errors.New("it misstates the use of the quotas")
	}
	return nil
}

// verifyTransaction checks a transaction's type and both of its signatures, and returns its sender.
func verifyTransaction(signer types.Signer, tx *types.Transaction, s sponsorship) (common.Address, error) {
	switch {
	case uint8(1)<<tx.Type()&transactionTypes == 0 || !tx.Protected():
		return common.Address{}, types.ErrTxTypeNotSupported
	case !s.covers(tx):
		return common.Address{}, errors.New("invalid signature of the sponsor")
	case isRegistration(tx) && !slices.Equal(tx.Data()[len(registerSelector):], s.Key[:]):
		return common.Address{}, errors.New("invalid transaction: only the node that has a key can register it")
	}
	return types.Sender(signer, tx)
}

// checkTime compares a block's time with this machine's. The earliest possible time is never too late, so that the
// chain continues after a single validator's fast clock has been corrected.
func checkTime(block, parent, now uint64, mustBeRecent bool) error {
	if block > max(now+clockTolerance, parent) || mustBeRecent && block+clockTolerance < now {
		return fmt.Errorf("its time differs from this machine's clock by %d s", int64(block-now))
	}
	return nil
}
